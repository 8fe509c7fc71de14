"""The rules for what speeds up the start of workers: forks, learned imports and the compile cache.

state.py            PreloadState: this folder's part of Agent
learned_imports.py  whether learned imports may have caused a failure
taken_files.py      whether files of the compile cache may have
fall_back.py        turns each of the three off after such a failure
warm_up.py          a new node learns its imports before it joins a running job
"""
