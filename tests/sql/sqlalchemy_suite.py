"""A plugin of pytest that prepares SQLAlchemy's own suite for dialects. ``test_sqlalchemy.py`` compares two runs of it."""

from sqlalchemy.dialects import registry
from sqlalchemy.dialects.sqlite import provision
from sqlalchemy.testing import exclusions
from sqlalchemy.testing.plugin.pytestplugin import *  # noqa: F403
from sqlalchemy.testing.requirements import SuiteRequirements

#: SQLite has these features, but the suite tests them only on request.
FEATURES = """
    autocommit isolation_level savepoints skip_autocommit_rollback views temporary_views temp_table_names has_temp_table ctes
    ctes_with_update_delete window_functions json_type tuple_in update_from regexp_match dbapi_lastrowid
    intersect except_ check_constraint_reflection reflects_pk_names reflect_table_options
"""
#: A plain file fails the tests of these. An independent connection would lack the attached schema.
LACKING = """independent_connections implicitly_named_constraints
    parens_in_union_contained_select_w_limit_offset parens_in_union_contained_select_wo_limit_offset"""
RULES = dict.fromkeys(FEATURES.split(), exclusions.open()) | dict.fromkeys(LACKING.split(), exclusions.closed())
Requirements = type("Requirements", (SuiteRequirements,), RULES)

# The suite finds a dialect for asyncio only by a name of its own. It would also rename the database.
registry.register("sqlite.paxos_async", "paxos.sql.dialect", "AsyncDialect")
provision.generate_driver_url.for_db("sqlite")(lambda url, *_: url)
