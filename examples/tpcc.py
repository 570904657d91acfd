"""A whole application on tables and indexes: the wholesale supplier of TPC-C, with its five transactions.

python examples/tpcc.py --demo      one order from its entry to its delivery, and one that is undone

A warehouse has ten districts, and a district has customers and their orders. As in the specification, ``w`` is the number of
a warehouse, and ``d`` that of a district. ``make peers`` measures this class beside PostgreSQL and sqlite3.
"""

import tempfile
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import ROUND_HALF_UP, Decimal

import paxos

CENT = Decimal("0.01")
DISTRICTS = range(1, 11)


@dataclass
class Address:
    street_1: str
    street_2: str
    city: str
    state: str
    zip: str


@dataclass
class Warehouse:
    name: str
    address: Address
    tax: Decimal
    ytd: Decimal  # year to date: the sum of this year's payments


@dataclass
class District:
    name: str
    address: Address
    tax: Decimal
    ytd: Decimal
    next_order: int


@dataclass
class Customer:
    """An index takes fields of the row. So customers and orders repeat the parts of their keys."""

    warehouse: int
    district: int
    number: int
    first: str
    middle: str
    last: str
    address: Address
    phone: str
    since: datetime
    credit: str  # "GC" is good, and "BC" is bad
    credit_limit: Decimal
    discount: Decimal
    balance: Decimal
    ytd_payment: Decimal
    payments: int
    deliveries: int
    data: str

    @property
    def name(self) -> tuple[str, str, str]:
        return self.first, self.middle, self.last


@dataclass
class History:
    customer: tuple[int, int, int]
    district: tuple[int, int]
    date: datetime
    amount: Decimal
    data: str


@dataclass
class Order:
    warehouse: int
    district: int
    number: int
    customer: int
    entered: datetime
    carrier: int | None
    line_count: int
    all_local: bool


@dataclass
class OrderLine:
    item: int
    supplier: int
    delivered: datetime | None
    quantity: int
    amount: Decimal
    info: str


@dataclass
class Item:
    image: int
    name: str
    price: Decimal
    data: str


@dataclass
class Stock:
    quantity: int
    infos: tuple[str, ...]  # one for each district
    ytd: int
    orders: int
    remote: int
    data: str


@dataclass
class Placed:
    order: int
    last: str
    credit: str
    total: Decimal
    entered: datetime
    lines: list[tuple[str, int, str, Decimal, Decimal]]  # name, stock, brand or generic, price, amount


@dataclass
class Paid:
    customer: int
    name: tuple[str, str, str]
    addresses: tuple[Address, Address, Address]
    since: datetime
    credit: str
    balance: Decimal
    data: str


@dataclass
class Status:
    name: tuple[str, str, str]
    balance: Decimal
    order: Order
    lines: list[OrderLine]


class UnknownItem(Exception):
    """An order names an item that does not exist."""


Key = int | tuple[int, ...]
Row = Warehouse | District | Customer | History | Order | OrderLine | Item | Stock | None


class Wholesale(paxos.Replicated):
    local_queries = True
    items: paxos.Table[int, Item]
    warehouses: paxos.Table[int, Warehouse]
    stock: paxos.Table[tuple[int, int], Stock]  # w, item
    districts: paxos.Table[tuple[int, int], District]  # w, d
    customers: paxos.Table[tuple[int, int, int], Customer]  # w, d, customer
    orders: paxos.Table[tuple[int, int, int], Order]  # w, d, order
    new_orders: paxos.Table[tuple[int, int, int], None]  # the orders that wait for their delivery
    lines: paxos.Table[tuple[int, int, int, int], OrderLine]  # w, d, order, line
    history: paxos.Table[int, History]

    by_name = paxos.Index[Customer]("customers", "warehouse", "district", "last", "first")
    by_customer = paxos.Index[Order]("orders", "warehouse", "district", "customer")

    @paxos.command
    def load(self, table: str, rows: list[tuple[Key, Row]]) -> None:
        """Imports a batch of rows."""
        getattr(self, table).update(rows)

    @paxos.command(raises=UnknownItem)
    def new_order(self, w: int, d: int, who: int, wanted: list[tuple[int, int, int]]) -> Placed:
        """Enters an order. Each line of ``wanted`` has an item, the warehouse that supplies it, and a quantity."""
        warehouse, district, customer = self.warehouses[w], self.districts[w, d], self.customers[w, d, who]
        number, now = district.next_order, self.now()
        district.next_order += 1
        all_local = all(supplier == w for _, supplier, _ in wanted)
        self.orders[w, d, number] = Order(w, d, number, who, now, None, len(wanted), all_local)
        self.new_orders[w, d, number] = None
        total, lines = Decimal(0), []
        for line, (item_id, supplier, quantity) in enumerate(wanted, 1):
            item = self.items.get(item_id)
            if item is None:
                raise UnknownItem(item_id)  # this undoes all changes of the command
            stock = self.stock[supplier, item_id]
            stock.quantity -= quantity
            if stock.quantity < 10:
                stock.quantity += 91
            stock.ytd += quantity
            stock.orders += 1
            stock.remote += supplier != w
            amount = quantity * item.price
            total += amount
            self.lines[w, d, number, line] = OrderLine(item_id, supplier, None, quantity, amount, stock.infos[d - 1])
            brand = "B" if "ORIGINAL" in item.data and "ORIGINAL" in stock.data else "G"
            lines.append((item.name, stock.quantity, brand, item.price, amount))
        total *= (1 - customer.discount) * (1 + warehouse.tax + district.tax)
        return Placed(number, customer.last, customer.credit, total.quantize(CENT, ROUND_HALF_UP), now, lines)

    @paxos.command
    def payment(self, w: int, d: int, home_w: int, home_d: int, who: int | str, amount: Decimal) -> Paid:
        """Books a payment in a district. The customer may be at home in another one."""
        warehouse, district, customer = self.warehouses[w], self.districts[w, d], self.find(home_w, home_d, who)
        warehouse.ytd += amount
        district.ytd += amount
        customer.balance -= amount
        customer.ytd_payment += amount
        customer.payments += 1
        notes = ""
        if customer.credit == "BC":
            customer.data = f"{customer.number} {home_d} {home_w} {d} {w} {amount} {customer.data}"[:500]
            notes = customer.data[:200]
        place = f"{warehouse.name}    {district.name}"
        self.history[len(self.history)] = History((home_w, home_d, customer.number), (w, d), self.now(), amount, place)
        addresses = warehouse.address, district.address, customer.address
        return Paid(customer.number, customer.name, addresses, customer.since, customer.credit, customer.balance, notes)

    @paxos.command
    def delivery(self, w: int, carrier: int) -> list[int]:
        """Delivers the oldest waiting order of each district. Returns the numbers of these orders."""
        now, delivered = self.now(), []
        for d in DISTRICTS:
            oldest = next(iter(self.new_orders.keys(prefix=(w, d))), None)
            if oldest is None:
                continue
            del self.new_orders[oldest]
            order = self.orders[oldest]
            order.carrier = carrier
            customer = self.customers[w, d, order.customer]
            for line in self.lines.values(prefix=oldest):
                line.delivered = now
                customer.balance += line.amount
            customer.deliveries += 1
            delivered.append(order.number)
        return delivered

    @paxos.query
    def order_status(self, w: int, d: int, who: int | str) -> Status:
        """Returns the newest order of a customer. In TPC-C, each customer has one."""
        customer = self.find(w, d, who)
        order = next(iter(self.by_customer.values(prefix=(w, d, customer.number), reverse=True)))
        return Status(customer.name, customer.balance, order, list(self.lines.values(prefix=(w, d, order.number))))

    @paxos.query
    def stock_level(self, w: int, d: int, threshold: int) -> int:
        """Counts the items of the last 20 orders whose stock is below ``threshold``."""
        end = self.districts[w, d].next_order
        items = {line.item for line in self.lines.values(start=(w, d, end - 20), stop=(w, d, end))}
        return sum(self.stock[w, item].quantity < threshold for item in items)

    def find(self, w: int, d: int, who: int | str) -> Customer:
        """Finds a customer by number or by last name. Among namesakes, TPC-C takes the middle one by first name."""
        if isinstance(who, int):
            return self.customers[w, d, who]
        namesakes = list(self.by_name.keys(prefix=(w, d, who)))
        return self.by_name[namesakes[(len(namesakes) - 1) // 2]]

    def now(self) -> datetime:
        return datetime.fromtimestamp(self.paxos.now, UTC)


def demo(node: paxos.SyncNode) -> None:
    here, zero = Address("1 Main Street", "", "Springfield", "IL", "627011111"), Decimal(0)
    ada = Customer(1, 1, 1, "Ada", "", "King", here, "", datetime.now(UTC), "GC", zero, zero, zero, zero, 0, 0, "")
    node.execute(Wholesale.load("items", [(7, Item(1, "tea", Decimal("4.50"), ""))]))
    node.execute(Wholesale.load("warehouses", [(1, Warehouse("North", here, zero, zero))]))
    node.execute(Wholesale.load("stock", [((1, 7), Stock(50, ("shelf 3",) * 10, 0, 0, 0, ""))]))
    node.execute(Wholesale.load("districts", [((1, 1), District("Harbour", here, zero, zero, 1))]))
    node.execute(Wholesale.load("customers", [((1, 1, 1), ada)]))

    placed = node.execute(Wholesale.new_order(1, 1, 1, [(7, 1, 2)]))
    print(f"order {placed.order} costs {placed.total}")
    try:
        node.execute(Wholesale.new_order(1, 1, 1, [(7, 1, 2), (8, 1, 1)]))
    except UnknownItem as error:
        newest = node.read(Wholesale.order_status(1, 1, "King")).order
        print(f"there is no item {error}, so the newest order is still {newest.number}")
    print("delivered:", node.execute(Wholesale.delivery(1, carrier=3)))
    print("Ada pays, and owes", node.execute(Wholesale.payment(1, 1, 1, 1, "King", placed.total)).balance)


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as data,
        paxos.SyncNode.open(data, node_id=1, cluster={1: "127.0.0.1:27195"}, state_machine=Wholesale) as node,
    ):
        node.wait_ready(30)
        demo(node)
