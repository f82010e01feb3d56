#pragma once

/* Short names for the generated types of keyspace.proto. */

#include "proto/binary.h"
#include "proto/norikv/internal/v1/keyspace.pb-c.h"

typedef Norikv__Internal__V1__KeyspaceError keyspace_error;
typedef Norikv__Internal__V1__KeyspaceWrite write_message;
typedef Norikv__Internal__V1__KeyspaceRead read_message;
typedef Norikv__Internal__V1__KeyspaceTxn txn_message;
typedef Norikv__Internal__V1__KeyspaceOp op_message;
typedef Norikv__Internal__V1__KeyspaceChunk chunk_message;
typedef Norikv__Internal__V1__KeyspacePosition position_message;
typedef Norikv__Internal__V1__KeyspacePage page_message;
typedef Norikv__Internal__V1__KeyspaceResult result_message;
typedef Norikv__Internal__V1__KeyspaceResponse response_message;

#define KEYSPACE_ERROR(name)   NORIKV__INTERNAL__V1__KEYSPACE_ERROR__KEYSPACE_ERROR_##name
#define KEYSPACE_COMMAND(name) NORIKV__INTERNAL__V1__KEYSPACE_WRITE__COMMAND_##name
#define KEYSPACE_QUERY(name)   NORIKV__INTERNAL__V1__KEYSPACE_READ__QUERY_##name
#define KEYSPACE_OP(name)      NORIKV__INTERNAL__V1__KEYSPACE_OP__OP_##name
