-- The transactions of examples/tpcc.py for PostgreSQL. Their results have the same values.

create type placed as (name text, quantity int, brand text, price numeric, amount numeric);
create type shown as (i int, supplier int, delivered timestamptz, quantity int, amount numeric, info text);
create function find(_w int, _d int, _last text) returns int language plpgsql stable as $$
declare ids int[] := array(select c from customers where w = _w and d = _d and last = _last order by first, c);
begin return ids[(cardinality(ids) + 1) / 2]; end $$;

create function new_order(_w int, _d int, _c int, _items int[], _suppliers int[], _counts int[])
returns record language plpgsql as $$
declare _o int; _tax numeric; who record; got record;
begin
  select last, credit, discount, (select tax from warehouses where w = _w) into who
    from customers where w = _w and d = _d and c = _c;
  update districts set next_order = next_order + 1 where w = _w and d = _d returning next_order - 1, tax into _o, _tax;
  insert into orders values (_w, _d, _o, _c, now(), null, cardinality(_items), _w = all(_suppliers));
  insert into new_orders values (_w, _d, _o);
  with taken as (
    update stock s set quantity = quantity - q + case when quantity < q + 10 then 91 else 0 end,
      ytd = ytd + q, orders = orders + 1, remote = remote + (supplier <> _w)::int
    from unnest(_items, _suppliers, _counts) with ordinality x(i, supplier, q, n) join items t on t.i = x.i
    where s.w = supplier and s.i = x.i
    returning n, x.i, supplier, q, name, quantity, price, q * price amount,
      case _d when 1 then info1 when 2 then info2 when 3 then info3 when 4 then info4 when 5 then info5
        when 6 then info6 when 7 then info7 when 8 then info8 when 9 then info9 when 10 then info10 end info,
      case when t.data like '%ORIGINAL%' and s.data like '%ORIGINAL%' then 'B' else 'G' end brand),
  stored as (insert into lines select _w, _d, _o, n, i, supplier, null, q, amount, info from taken)
  select count(*) n, sum(amount) total, array_agg((name, quantity, brand, price, amount)::placed) shown
    into got from taken;
  if got.n < cardinality(_items) then raise 'unknown item'; end if;
  return (_o, who.last, who.credit, round(got.total * (1 - who.discount) * (1 + who.tax + _tax), 2), now(), got.shown);
end $$;

create function payment(_w int, _d int, _cw int, _cd int, _c int, _last text, _amount numeric)
returns record language plpgsql as $$
declare house warehouses; part districts; who customers;
begin
  if _c is null then _c := find(_cw, _cd, _last); end if;
  update customers set balance = balance - _amount, ytd_payment = ytd_payment + _amount, payments = payments + 1,
    data = case credit when 'BC' then left(concat_ws(' ', _c, _cd, _cw, _d, _w, _amount, data), 500) else data end
    where w = _cw and d = _cd and c = _c returning * into who;
  update districts set ytd = ytd + _amount where w = _w and d = _d returning * into part;
  update warehouses set ytd = ytd + _amount where w = _w returning * into house;  -- the busiest row is locked last
  insert into history values (_cw, _cd, _c, _w, _d, now(), _amount, house.name || '    ' || part.name);
  return (_c, who.first, who.middle, who.last, house.street_1, house.street_2, house.city, house.state, house.zip,
    part.street_1, part.street_2, part.city, part.state, part.zip,
    who.street_1, who.street_2, who.city, who.state, who.zip,
    who.since, who.credit, who.balance, case who.credit when 'BC' then left(who.data, 200) else '' end);
end $$;

create function delivery(_w int, _carrier int) returns int[] language plpgsql as $$
declare _o int; _c int; _sum numeric; done int[] := '{}';
begin
  perform pg_advisory_xact_lock(_w);  -- two deliveries would choose the same orders
  for _d in 1..10 loop
    delete from new_orders where w = _w and d = _d
      and o = (select o from new_orders where w = _w and d = _d order by o limit 1) returning o into _o;
    continue when _o is null;
    update orders set carrier = _carrier where w = _w and d = _d and o = _o returning c into _c;
    with sent as (update lines set delivered = now() where w = _w and d = _d and o = _o returning amount)
    select sum(amount) into _sum from sent;
    update customers set balance = balance + _sum, deliveries = deliveries + 1 where w = _w and d = _d and c = _c;
    done := done || _o;
  end loop;
  return done;
end $$;

create function order_status(_w int, _d int, _c int, _last text)
returns record language plpgsql stable as $$
declare who record; newest orders;
begin
  if _c is null then _c := find(_w, _d, _last); end if;
  select first, middle, last, balance into who from customers where w = _w and d = _d and c = _c;
  select * into newest from orders where w = _w and d = _d and c = _c order by o desc limit 1;
  return (who.first, who.middle, who.last, who.balance, newest,
    array(select (i, supplier, delivered, quantity, amount, info)::shown from lines where w = _w and d = _d and o = newest.o));
end $$;

create function stock_level(_w int, _d int, _threshold int) returns int language plpgsql stable as $$
declare _end int := (select next_order from districts where w = _w and d = _d);
begin
  return (select count(*) from stock where w = _w and quantity < _threshold
    and i = any(array(select i from lines where w = _w and d = _d and o >= _end - 20 and o < _end)));
end $$;
