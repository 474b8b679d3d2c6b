#!/usr/bin/env python3
"""Differential test: sends the same seeded requests to Xebec and to kube-apiserver and compares the responses.

Starts both servers, prints every difference and writes them to DIR/differences.jsonl. Fails if less than 99% of
the responses agree, or if Xebec rejects a request that kube-apiserver accepts. A difference in an unchanged
sample counts once, not again for each mutation of it.
"""
import argparse
import collections
import itertools
import json
import pathlib
import random
import sys

import cases
import compare
import protocol
import servers

AGREEMENT_MIN = 0.99


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--xebec", required=True, help="the xebec binary")
    parser.add_argument("--upstream", required=True, type=pathlib.Path, help="directory of kube-apiserver and etcd")
    parser.add_argument("--dir", required=True, type=pathlib.Path, help="directory for logs and the report")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a fresh one")
    parser.add_argument("--mutations", type=int, default=3000)
    args = parser.parse_args()
    print(f"seed {args.seed}", flush=True)
    directory = args.dir.resolve()
    directory.mkdir(parents=True, exist_ok=True)

    verdicts, known = collections.Counter(), collections.defaultdict(set)
    with (servers.xebec(args.xebec, directory) as ours,
          servers.reference(args.upstream, directory, servers.service_range(ours)) as reference,
          open(directory / "differences.jsonl", "w") as report):
        dice = random.Random(args.seed)
        for case in itertools.chain(cases.generate(ours, reference, dice, args.mutations), protocol.generate(reference, dice)):
            verdict, details = compare.judge(case.run(ours), case.run(reference), case.view, known[case.sample])
            if case.is_baseline and verdict == compare.OBJECT:
                known[case.sample].update(map(compare.path_of, details))
            verdicts[verdict] += 1
            if verdict != compare.AGREE:
                print(f"{verdict}: {case.name[:200]}", *(f"    {line[:300]}" for line in details[:3]), sep="\n")
                print(json.dumps({"case": case.name, "verdict": verdict, "details": details}), file=report)

    total = sum(verdicts.values())
    agreement = verdicts[compare.AGREE] / total
    print(f"seed {args.seed}: {agreement:.1%} of {total} responses agree")
    for verdict, count in verdicts.most_common():
        print(f"{count:8} {verdict}")
    return 0 if agreement >= AGREEMENT_MIN and not verdicts[compare.REJECTED] else 1


if __name__ == "__main__":
    sys.exit(main())
