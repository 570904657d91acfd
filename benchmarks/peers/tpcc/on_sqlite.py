"""The transactions on sqlite3 in memory. Money is an integer and a time is a float, which is sqlite3's best case."""

import sqlite3
import time
from datetime import datetime
from decimal import Decimal

from examples.tpcc import DISTRICTS, UnknownItem

from .checks import UNITS
from .schema import TABLES, records
from .workload import Rows

ADDRESS = "street_1, street_2, city, state, zip"
CUSTOMER, ORDER = "where w=? and d=? and c=?", "where w=? and d=? and o=?"


def stored(value: object) -> object:
    if isinstance(value, Decimal):
        return int(value * UNITS)
    return value.timestamp() if isinstance(value, datetime) else value


class OnSqlite:
    """Has the methods of ``Wholesale``. Their results have the same values, in tuples."""

    def __init__(self) -> None:
        self.db = sqlite3.connect(":memory:")
        self.do = self.db.cursor().execute
        for name, columns in TABLES.items():
            self.do(f"create table {name} ({columns}) {'without rowid' if 'primary key' in columns else ''}")

    def load(self, table: str, rows: Rows) -> None:
        values = [[*map(stored, record)] for record in records(table, rows)]
        self.db.executemany(f"insert into {table} values ({','.join('?' * len(values[0]))})", values)

    def find(self, w: int, d: int, who: int | str) -> int:
        if isinstance(who, int):
            return who
        found = self.do(
            "select c from customers where w=? and d=? and last=? order by first, c", (w, d, who)
        ).fetchall()
        return found[(len(found) - 1) // 2][0]

    def new_order(self, w: int, d: int, c: int, wanted: list[tuple[int, int, int]]) -> object:
        do, now = self.do, time.time()
        with self.db:
            (tax,) = do("select tax from warehouses where w=?", (w,)).fetchone()
            local_tax, o = do("select tax, next_order from districts where w=? and d=?", (w, d)).fetchone()
            last, credit, off = do(f"select last, credit, discount from customers {CUSTOMER}", (w, d, c)).fetchone()
            do("update districts set next_order=? where w=? and d=?", (o + 1, w, d))
            all_local = all(supplier == w for _, supplier, _ in wanted)
            do("insert into orders values (?,?,?,?,?,null,?,?)", (w, d, o, c, now, len(wanted), int(all_local)))
            do("insert into new_orders values (?,?,?)", (w, d, o))
            total, lines = 0, []
            look = f"select quantity, info{d}, data from stock where w=? and i=?"
            take = "update stock set quantity=?, ytd=ytd+?, orders=orders+1, remote=remote+? where w=? and i=?"
            for n, (i, supplier, count) in enumerate(wanted, 1):
                item = do("select name, price, data from items where i=?", (i,)).fetchone()
                if item is None:
                    raise UnknownItem(i)
                name, price, about = item
                left, info, data = do(look, (supplier, i)).fetchone()
                left += (91 if left < count + 10 else 0) - count
                do(take, (left, count, int(supplier != w), supplier, i))
                amount = count * price
                total += amount
                do("insert into lines values (?,?,?,?,?,?,null,?,?,?)", (w, d, o, n, i, supplier, count, amount, info))
                lines.append((name, left, "B" if "ORIGINAL" in about and "ORIGINAL" in data else "G", price, amount))
        total = total * (UNITS - off) * (UNITS + tax + local_tax) // UNITS**2
        return o, last, credit, (total + 50) // 100 * 100, now, lines

    def payment(self, w: int, d: int, home_w: int, home_d: int, who: int | str, money: Decimal) -> object:
        do, amount = self.do, int(money * UNITS)
        with self.db:
            warehouse = do(f"select name, {ADDRESS} from warehouses where w=?", (w,)).fetchone()
            district = do(f"select name, {ADDRESS} from districts where w=? and d=?", (w, d)).fetchone()
            do("update warehouses set ytd=ytd+? where w=?", (amount, w))
            do("update districts set ytd=ytd+? where w=? and d=?", (amount, w, d))
            c = self.find(home_w, home_d, who)
            key, notes = (home_w, home_d, c), ""
            look = f"select since, credit, balance, data, first, middle, last, {ADDRESS} from customers {CUSTOMER}"
            since, credit, balance, data, *person = do(look, key).fetchone()
            if credit == "BC":
                data = f"{c} {home_d} {home_w} {d} {w} {money} {data}"[:500]
                notes = data[:200]
            changes = "balance=balance-?, ytd_payment=ytd_payment+?, payments=payments+1, data=?"
            do(f"update customers set {changes} {CUSTOMER}", (amount, amount, data, *key))
            place = f"{warehouse[0]}    {district[0]}"
            do("insert into history values (?,?,?,?,?,?,?,?)", (*key, w, d, time.time(), amount, place))
        return c, person[:3], warehouse[1:], district[1:], person[3:], since, credit, balance - amount, notes

    def delivery(self, w: int, carrier: int) -> object:
        do, now, delivered = self.do, time.time(), []
        with self.db:
            for d in DISTRICTS:
                (o,) = do("select min(o) from new_orders where w=? and d=?", (w, d)).fetchone()
                if o is None:
                    continue
                do(f"delete from new_orders {ORDER}", (w, d, o))
                (c,) = do(f"select c from orders {ORDER}", (w, d, o)).fetchone()
                do(f"update orders set carrier=? {ORDER}", (carrier, w, d, o))
                do(f"update lines set delivered=? {ORDER}", (now, w, d, o))
                (total,) = do(f"select sum(amount) from lines {ORDER}", (w, d, o)).fetchone()
                do(f"update customers set balance=balance+?, deliveries=deliveries+1 {CUSTOMER}", (total, w, d, c))
                delivered.append(o)
        return delivered

    def order_status(self, w: int, d: int, who: int | str) -> object:
        key = w, d, self.find(w, d, who)
        customer = self.do(f"select first, middle, last, balance from customers {CUSTOMER}", key).fetchone()
        order = self.do(f"select * from orders {CUSTOMER} order by o desc limit 1", key).fetchone()
        lines = self.do(f"select i, supplier, delivered, quantity, amount, info from lines {ORDER}", order[:3])
        return customer, order, lines.fetchall()

    def stock_level(self, w: int, d: int, threshold: int) -> object:
        (end,) = self.do("select next_order from districts where w=? and d=?", (w, d)).fetchone()
        count = """select count(*) from stock where w=? and quantity<?
            and i in (select i from lines where w=? and d=? and o>=? and o<?)"""
        return self.do(count, (w, threshold, w, d, end - 20, end)).fetchone()[0]
