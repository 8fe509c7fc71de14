"""How a job outlives its daemon. core/durability.py marks which field takes which way.

records.py         the format of a job's record, and its versions
record_writer.py   encodes a job as its record
record_reader.py   decodes it
earlier_causes.py  reads the causes that releases up to 0.12 have stored
findings.py        the alerts and lost steps that are stored with a job's history
memo.py            the failure history that nodes keep for the next daemon
slow_write.py      extends the deadlines of a job after a slow write
"""
