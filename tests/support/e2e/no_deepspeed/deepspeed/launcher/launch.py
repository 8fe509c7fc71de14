import argparse
import base64
import sys


def parse_args():
    return argparse.Namespace(
        world_info=base64.urlsafe_b64encode(b'{"localhost": [3]}'),
        node_rank=0,
        no_local_rank=True,
        training_script=sys.argv[1],
        training_script_args=sys.argv[2:],
    )


def main():
    print("the other launcher runs")


if __name__ == "__main__":
    main()
