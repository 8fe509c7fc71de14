"""Import modules in the zygote, and hand them to a script as if it had imported them itself.

In the zygote:
    importer.py      imports a list of steps, and leaves out the modules that a fork must not have
    recorder.py      writes the journal during these imports
    journal.py       what each module has imported, read and done
    environment.py   the variables that modules read and change
    inputs.py        everything else that they read
    effects.py       their output, loggers and warnings
    patches.py       their changes to other modules
    dict_versions.py finds the changed modules and classes for it
    hazards.py       finds what a fork would share or lose
    process_state.py reads threads, files and settings for it
    known.py         modules of common packages whose hazards are harmless, or can be repeated
    installed.py     which files are installed, and whether they have changed
    source.py        the imports in a script's source, for a node that has not run it
In a worker:
    hidden.py        returns a module when the script imports it
    import_log.py    reports the script's imports to the spawner
    surroundings.py  what the script has set before an import
In the spawner:
    lesson.py        decides what the next zygote imports
Everywhere:
    tested.py        the packages that are learned by default
    hooks.py         observes imports and calls
    memory_file.py   makes files in memory

Imports here are relative, because programs that run by path know this package by its last name alone.
"""
