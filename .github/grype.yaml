# Findings that the image scans accept, such as a flaw that is fixed only in a later series of Python. Each entry
# has the form {vulnerability: ID, reason: TEXT}. Remove an entry when the base image contains the fix.
ignore: []
