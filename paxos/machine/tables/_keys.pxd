cpdef bytes encode_key(object key_type, object key)
cpdef object decode_key(object key_type, bytes data)
