"""scripts/bench-web: the command line of the benchmarks for the balancer and the web app."""

import os
import shutil
import subprocess
from argparse import Namespace
from pathlib import Path

from launcher import binaries
from launcher.processes import Failure

from . import names, proxies, shop_costs, web_training
from .command_line import Parser, int_at_least, run_benchmark
from .usage import describe_machine

BUILD_COMMAND = (
    "cargo build --profile dist --locked -p quorate -p example-shop -p example-service --bins "
    "--example static_page"
)
# The programs that each part needs, besides those of this repository.
PARTS = {
    "proxies": ("wrk", "haproxy", "nginx"),
    "names": ("wrk",),
    "shop": ("wrk", "haproxy"),
}


def main(description: str) -> int:
    parser = Parser(description)
    add = parser.add_argument
    add("--only", action="append", choices=PARTS)
    add("--rounds", type=int_at_least(1), default=5)
    add("--seconds", type=int_at_least(1), default=3)
    add("--names", type=int_at_least(0), default=1_000_000)
    add("--binaries", type=Path, metavar="DIR")
    add("--against", metavar="REVISION")
    add("--train", action="store_true")
    args = parser.parse_args()
    return run_benchmark(_train if args.train else _measure, args)


def _measure(args: Namespace) -> None:
    # Debian installs both proxies there, outside the path of ordinary users.
    os.environ["PATH"] += f"{os.pathsep}/usr/sbin"
    parts = args.only or list(PARTS)
    for part in parts:
        for program in PARTS[part]:
            if not shutil.which(program):
                raise Failure(f"install {program}")

    folder = _folder_of_binaries(args)
    builds = {"Quorate": folder / "quorate"}
    if args.against or os.environ.get("AGAINST_BINARY"):
        title, baseline = binaries.baseline_build(args.against)
        builds[title] = baseline

    print(describe_machine())
    if "proxies" in parts:
        print(f"\n{proxies.measure(builds, args)}")
    if "names" in parts:
        for title, quorate in builds.items():
            print(f"\n{title}:\n\n{names.measure(quorate, args)}")
    if "shop" in parts:
        print(f"\n{shop_costs.measure(folder, args)}")


def _train(args: Namespace) -> None:
    web_training.train(_folder_of_binaries(args) / "quorate", args.seconds)


def _folder_of_binaries(args: Namespace) -> Path:
    if args.binaries:
        return Path(args.binaries).absolute()
    if subprocess.run(BUILD_COMMAND.split(), check=False).returncode != 0:
        raise Failure("the build failed")
    return Path("target/dist").absolute()
