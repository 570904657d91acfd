# Python's C interface for dates. `cpython.datetime` would import the classes by their names, which freezegun replaces.
cdef extern from "datetime.h":
    """
    #define paxos_import_datetime() (PyDateTime_IMPORT)
    #define paxos_datetime_new(...) PyDateTimeAPI->DateTime_FromDateAndTimeAndFold(__VA_ARGS__, PyDateTimeAPI->DateTimeType)
    #define paxos_tzinfo(value) Py_NewRef(PyDateTime_DATE_GET_TZINFO(value))
    """
    void *import_datetime "paxos_import_datetime" () except NULL
    object date_new "PyDate_FromDate" (int year, int month, int day)
    object datetime_new "paxos_datetime_new" (int year, int month, int day, int hour, int minute, int second, int microsecond,
                                              object zone, int fold)
    object timedelta_new "PyDelta_FromDSU" (int days, int seconds, int microseconds)
    bint is_date "PyDate_Check" (object value)
    bint is_datetime "PyDateTime_Check" (object value)
    # These do not check the class of the value.
    int year "PyDateTime_GET_YEAR" (object value)
    int month "PyDateTime_GET_MONTH" (object value)
    int day "PyDateTime_GET_DAY" (object value)
    int hour "PyDateTime_DATE_GET_HOUR" (object value)
    int minute "PyDateTime_DATE_GET_MINUTE" (object value)
    int second "PyDateTime_DATE_GET_SECOND" (object value)
    int microsecond "PyDateTime_DATE_GET_MICROSECOND" (object value)
    int fold "PyDateTime_DATE_GET_FOLD" (object value)
    object tzinfo "paxos_tzinfo" (object value)
