/* The library of crc32c is built without AddressSanitizer. So _codec gets a check of the range before each call. */
#include <stddef.h>

void __asan_loadN(const void *data, size_t size);

#define __pyx_v_5paxos_6native_8protocol_6_codec__extend(crc, data, size) \
    (__asan_loadN(data, size), __pyx_v_5paxos_6native_8protocol_6_codec__extend(crc, data, size))
