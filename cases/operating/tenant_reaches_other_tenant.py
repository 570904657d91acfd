"""The README offers "a group for each tenant". The operator wants a password for acme that opens only the group acme.
Right: a rule such as ~acme does that. (If the repair has another syntax, change RULE.)
Today: the node refuses the rule. With ~*, the only other choice, acme reads and clears the group of its rival."""

import paxos
from common import Seats, address, need, run, until

RULE = "~acme"


def case(site):
    tcp, alone = address(), {1: site.cluster[1]}
    for rule in (RULE, "~*"):
        (site.dir / "acl").write_text(f"user admin on >admin ~* +@all\nuser acme on >acme {rule} +@read +@write\n")
        node = site.start(1, cluster=alone, serve=tcp, acl_file="acl")
        need(until(lambda: node.poll() is not None or "leader" in site.log(1)), "no start")
        if node.poll() is None:
            break
        print(site.log(1).splitlines()[-1])
    with paxos.connect_sync(tcp, user="admin", password="admin") as admin:
        for name in ("acme", "rival"):
            admin.create_group(name, kind="seats").execute(Seats.book("12A", "Ada"))
        with paxos.connect_sync(tcp, user="acme", password="acme") as acme:
            need(acme.group("acme").read(Seats.count()) == 1, "acme cannot use its own group")
            try:
                acme.group("rival").execute(Seats.clear(), timeout=5)
            except paxos.PaxosError as error:
                print("refused:", error)
        if admin.group("rival").read(Seats.count()) == 0:
            return "no rule limits a user to a group: acme has deleted the data of its rival"


run(case)
