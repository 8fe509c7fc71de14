"""The `rdzvrun` process of one node: it executes the agent's orders with real workers and stores.

Start reading at `launcher.Launcher`, which `rdzv.run` creates. The first line of each module names its topic.
"""
