"""The SQL that PostgreSQL and sqlite3 share."""

from typing import Any

from .checks import flat
from .workload import Rows

ADDRESS = "street_1 text, street_2 text, city text, state text, zip text"
INFOS = ", ".join(f"info{d} text" for d in range(1, 11))
TABLES = {
    "items": "i int, image int, name text, price numeric, data text, primary key (i)",
    "warehouses": f"w int, name text, {ADDRESS}, tax numeric, ytd numeric, primary key (w)",
    "stock": f"w int, i int, quantity int, {INFOS}, ytd int, orders int, remote int, data text, primary key (w, i)",
    "districts": f"w int, d int, name text, {ADDRESS}, tax numeric, ytd numeric, next_order int, primary key (w, d)",
    "customers": f"""w int, d int, c int, first text, middle text, last text, {ADDRESS}, phone text, since timestamptz,
        credit text, credit_limit numeric, discount numeric, balance numeric, ytd_payment numeric, payments int,
        deliveries int, data text, primary key (w, d, c)""",
    "orders": """w int, d int, o int, c int, entered timestamptz, carrier int, line_count int, all_local bool,
        primary key (w, d, o)""",
    "new_orders": "w int, d int, o int, primary key (w, d, o)",
    "lines": """w int, d int, o int, n int, i int, supplier int, delivered timestamptz, quantity int, amount numeric,
        info text, primary key (w, d, o, n)""",
    "history": "cw int, cd int, c int, w int, d int, date timestamptz, amount numeric, data text",
}
AFTER_LOAD = """create index by_name on customers (w, d, last, first, c);
    create index by_customer on orders (w, d, c, o); analyze"""
HERE = "where w = x.w and d = x.d"
#: The fields of an ``Audit``, for each district.
AUDIT = f"""select w, d, (select ytd from warehouses where w = x.w), ytd, next_order, (select max(o) from orders {HERE}),
    (select coalesce(min(o), 0) from new_orders {HERE}), (select coalesce(max(o), 0) from new_orders {HERE}),
    (select count(*) from new_orders {HERE}), (select sum(line_count) from orders {HERE}),
    (select count(*) from lines {HERE}) from districts x order by w, d"""


def records(table: str, rows: Rows) -> list[list[Any]]:
    """Returns keys and rows as columns. Customers and orders contain their keys, and the history needs none in SQL."""
    if table in ("customers", "orders", "history"):
        return [flat([row]) for _, row in rows]
    return [flat(key if row is None else (key, row)) for key, row in rows]
