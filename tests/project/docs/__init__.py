"""Tests of README.md and docs/: the commands run, the console excerpts are printed, and the links work.

    pages.py       finds the code blocks of a page and their directives
    run_page.py    runs the commands of a page in its own namespaces, where `head`, `etcd-1` and so on are host names
    stories.py     runs the jobs whose consoles are quoted
    test_docs.py   the tests
    test_checkpoint_examples.py kills and drains the scripts of docs/frameworks/checkpoints.md, through interrupted.py
    test_printed_links.py checks the links that the programs print
    test_picture.py takes docs/images/page.png
    test_design.py checks the rules in docstrings, and the paths in docs/internals/design.md

Every code block is fenced. The language selects the test:

    ```sh         commands. Those of one block run at the same time, as on the nodes of a job, and must all exit with 0.
    ```python     a part of a training script.
    ```console    an excerpt of a console. `<!-- printed by: NAME -->` above it names the function in stories.py.
                  A line that begins with `$ ` is a command, and is not compared.
    ```text       a formula, a drawing or a synopsis. Not tested.
    ```mermaid    a diagram. Not tested.

`<!-- beside: COMMAND -->` above a block names one more command that runs with it, such as the other node of a job.
`<!-- file: PATH -->` names the example that a block shows whole, without its docstring.
"""
