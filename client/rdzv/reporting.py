"""Under `--progress=optimizer`, a zygote of the oldest release imports this package only if it has this file.

That import tells the launcher that its installation was replaced. Without it, the workers would report no steps.
"""
