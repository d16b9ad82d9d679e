#!/usr/bin/env python3
"""Queries a cluster and runs a switchover with gRPC stubs, generated from proto/ at startup.

    stubs.py [--endpoint HOST:PORT]... status
    stubs.py [--endpoint HOST:PORT]... watch [--count N]
    stubs.py [--endpoint HOST:PORT]... switchover CLUSTER [--to MEMBER] [--really]

For a closed API, add --config with the file that `hactl access add` prints.

Every node responds, but only the Raft leader knows the members' health and accepts
changes. On other nodes such a call fails with UNAVAILABLE and returns the Raft leader's address in
the metadata `quorate-leader`. `call_leader` follows that redirect.
"""

import argparse
import importlib.resources
import pathlib
import sys
import tempfile

import grpc
from grpc_tools import protoc

import connection

PROTO = pathlib.Path(__file__).resolve().parents[2] / "proto"
DEADLINE_S = 5


def generate():
    """Compiles the public API and returns its modules: messages and service."""
    out = tempfile.mkdtemp(prefix="quorate-stubs-")
    google = importlib.resources.files("grpc_tools") / "_proto"
    files = sorted(str(f) for f in PROTO.glob("quorate/v1/*.proto"))
    code = protoc.main(
        ["protoc", f"-I{PROTO}", f"-I{google}", f"--python_out={out}", f"--grpc_python_out={out}", *files]
    )
    if code != 0:
        sys.exit(f"protoc exited with status {code}")
    sys.path.insert(0, out)
    from quorate.v1 import control_plane_pb2, control_plane_pb2_grpc, status_pb2

    return control_plane_pb2, control_plane_pb2_grpc, status_pb2


pb, rpc, status_pb = generate()


def leader_of(error):
    """Returns the Raft leader's address if the error contains it."""
    metadata = dict(error.trailing_metadata() or ())
    return metadata.get("quorate-leader") if error.code() == grpc.StatusCode.UNAVAILABLE else None


def call_leader(args, call):
    """Calls the first endpoint that responds, following redirects to the Raft leader."""
    endpoints = args.endpoint
    remaining, error = list(reversed(endpoints)), None
    for _ in range(2 * len(endpoints) + 2):
        if not remaining:
            break
        endpoint = remaining.pop()
        with connection.open_channel(endpoint, args.config) as channel:
            try:
                return call(rpc.ControlPlaneStub(channel))
            except grpc.RpcError as e:
                error, leader = e, leader_of(e)
                if leader:
                    remaining.append(leader)
                elif e.code() != grpc.StatusCode.UNAVAILABLE:
                    break
    sys.exit(f"{error.code().name}: {error.details()}" if error else "no endpoint given")


def show(status):
    """Prints the status, one line per member."""
    role = status_pb.MemberRole.Name
    for cluster in status.clusters:
        print(f"{cluster.name}: timeline {cluster.epoch}, primary {cluster.primary or 'NONE'}")
        for member in cluster.members:
            # Check whether the optional field is set: unknown lag is not the same as 0 bytes.
            lag = f"{member.lag_bytes} bytes" if member.HasField("lag_bytes") else "-"
            name = role(member.role).removeprefix("MEMBER_ROLE_").lower()
            print(f"  {member.name:12} {name:10} lag {lag}")


def status(args):
    request = pb.GetStatusRequest(linearizable=True)
    response = call_leader(args, lambda c: c.GetStatus(request, timeout=DEADLINE_S))
    show(response.status)


def watch(args):
    """Prints each change. The stream sends the full status, or a heartbeat if nothing changed."""

    def follow(client):
        seen = 0
        for message in client.WatchStatus(pb.WatchStatusRequest(from_leader=True, heartbeat_ms=1000)):
            print("heartbeat" if message.heartbeat else "change", flush=True)
            if not message.heartbeat:
                show(message.status)
            seen += 1
            if seen == args.count:
                break

    call_leader(args, follow)


def switchover(args):
    request = pb.SwitchoverRequest(
        cluster=args.cluster,
        target=args.to,
        dry_run=not args.really,
        wait=True,
        requested_by="examples/python/stubs.py",
    )
    response = call_leader(args, lambda c: c.Switchover(request, timeout=90))
    for problem in response.problems:
        print(f"{problem.message} (rule {problem.rule})")
    if response.problems:
        sys.exit(1)
    if response.HasField("operation"):
        print(f"operation {response.operation.id}: {response.operation.primary} is primary")
    else:
        print(f"dry run passed: {response.target} would be promoted")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--endpoint", action="append", metavar="HOST:PORT")
    connection.add_argument(parser)
    verbs = parser.add_subparsers(required=True)
    verbs.add_parser("status").set_defaults(run=status)
    verb = verbs.add_parser("watch")
    verb.add_argument("--count", type=int, default=0, help="exit after this many messages")
    verb.set_defaults(run=watch)
    verb = verbs.add_parser("switchover")
    verb.add_argument("cluster")
    verb.add_argument("--to", default="", metavar="MEMBER", help="member to promote (default: the best standby)")
    verb.add_argument("--really", action="store_true", help="switch over (default: dry run)")
    verb.set_defaults(run=switchover)
    args = parser.parse_args()
    args.endpoint = args.endpoint or ["127.0.0.1:7400"]
    args.run(args)


if __name__ == "__main__":
    main()
