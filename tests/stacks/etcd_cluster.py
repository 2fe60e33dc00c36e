"""etcd as in examples/clusters/etcd."""

import json


def start_etcd(host):
    settings = host.install("etcd/etcd.env")
    host.start("etcd", "sh", "-ac", f". {settings}; exec etcd", user="etcd")


def etcdctl(host, server, *arguments, user="etcd"):
    return host.run("etcdctl", f"--endpoints=http://{server}:2379", *arguments, user=user).strip()


def member_status(host):
    return json.loads(etcdctl(host, "127.0.0.1", "endpoint", "status", "--write-out=json"))[0]["Status"]
