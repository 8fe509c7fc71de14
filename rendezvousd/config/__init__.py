"""The daemon's options, and the files that they name.

options.py     the table of all options
load.py        merges the defaults, the file, the variables and the flags
encryption.py  whether the daemon encrypts with a certificate of ours
"""
