"""Training scripts, put together from a skeleton and some habits.

program.py  draws a program, and writes its source
*.py.in     the skeletons. `script.py.in` is the part that all drivers share
habits/     the pieces

A line `@name` of a skeleton is a slot, which gets the code that the habits have under that name. `@name code` has a
default. A habit's code may have slots too. `$name` is a variable of a loop, and an attribute of a trainer's callback.
"""
