"""All three disks are lost (or three volumes are not mounted), and the supervisor starts the nodes with their usual options.
Right: the nodes wait for an operator. At the least, the log or `paxos status` says that a new, empty cluster was made.
Today: they form an empty cluster that is "healthy". Their log has the same lines as after an ordinary restart."""

import re

from common import Seats, need, run, until


def lines(site):
    text = "".join(site.log(id_) for id_ in (1, 2, 3)) + site.cli("status", "--at", site.at(1)).text
    passing = "cannot be reached|not formed yet|leader|voter|slow|what to do|no connection"
    return {re.sub(r"\d+", "N", line) for line in text.splitlines() if not re.search(passing, line)}


def case(site):
    site.start_all()
    with site.client(1) as client:
        client.execute(Seats.book("12A", "Ada"))
    site.stop(1, 2, 3)
    site.start_all()
    usual = lines(site)
    site.wipe(1, 2, 3)
    for id_ in (1, 2, 3):
        site.start(id_)
    if not until(lambda: site.status(1)["health"] == "healthy", 15):
        return None
    with site.client(1) as client:
        need(client.read(Seats.count()) == 0, "the disks were not empty")
    news = [line for line in lines(site) - usual if re.search("new|empty|first|formed|made", line)]
    print("ordinary restart:", sorted(usual), "\nonly now:", news)
    if not news:
        return "an empty cluster has replaced the old one, and neither the log nor the status differs from a restart"


run(case)
