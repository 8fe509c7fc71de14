"""The HTML file that a long job leaves after a fault.

reporter.py  asks the daemon for the job's page when the launcher exits
summary.py   what the report leads with
document.py  puts the summary and the page into one file
files.py     where that file goes
"""
