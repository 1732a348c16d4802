# This file is maintained by hand. After changing it, run:
#   go test ./deploy/test/integration/api -run HTTPReference -update
openapi: 3.0.3
info:
  title: Understudy
  version: "1"
  description: |
    The API for reading, writing and watching keys. See /usr/share/understudy/docs/http-api.md for a guide with examples.

    Send requests to any monitor or node. During a failover, it buffers them and retries on the new primary.

    Keys and values are arbitrary bytes. Keys in paths are percent-encoded: `a/b` is `a%2Fb`, and the byte FF is `%FF`.
    Many clients remove `.` and `..` from paths, so write those keys with a transaction and read them with a list.

    Every GET endpoint also supports HEAD. The admin API and the etcd API are not described here.
servers:
  - url: /
security:
  - password: []
  - basic: []
  - {} # Unencrypted clusters have no authentication.
tags:
  - {name: keys, description: "Key operations on a named map. The map `default` always exists."}
  - {name: short, description: "Shorthand paths for key operations on the map `default`."}
  - {name: maps, description: "Map management."}
  - {name: process, description: "Health checks and this specification. Checks return the same status for OPTIONS and GET."}

paths:
  /v1/maps/{map}/kv/{key}:
    parameters:
      - $ref: "#/components/parameters/Map"
      - $ref: "#/components/parameters/Key"
    get:
      operationId: getKey
      tags: [keys]
      summary: Get a key's value
      parameters: &getKeyParameters
        - $ref: "#/components/parameters/AtRevision"
        - $ref: "#/components/parameters/Consistency"
        - $ref: "#/components/parameters/LeastRevision"
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IfNoneMatch"
      responses: &getKeyResponses
        "200": {$ref: "#/components/responses/ValueRead"}
        "304": {$ref: "#/components/responses/NotModified"}
        "404": {$ref: "#/components/responses/Missing"}
        "410": {$ref: "#/components/responses/NotKept"}
        "412": {$ref: "#/components/responses/ConditionFailed"}
        default: {$ref: "#/components/responses/Failed"}
    put:
      operationId: putKey
      tags: [keys]
      summary: Set a key's value
      parameters: &putKeyParameters
        - name: ttl
          in: query
          description: The new TTL, or `keep` to change only the value of an existing key. Without it, the key does not expire.
          schema: {$ref: "#/components/schemas/TimeToLive"}
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IfNoneMatch"
        - $ref: "#/components/parameters/IdempotencyKey"
      requestBody: &putKeyBody
        description: The value, from 0 bytes to 1.5 MiB.
        content:
          application/octet-stream:
            schema: {type: string, format: binary}
      responses: &putKeyResponses
        "204": {$ref: "#/components/responses/KeyWritten"}
        "404": {$ref: "#/components/responses/Missing"}
        "412": {$ref: "#/components/responses/ConditionFailed"}
        "504": {$ref: "#/components/responses/MaybeApplied"}
        default: {$ref: "#/components/responses/Failed"}
    post:
      operationId: postKey
      tags: [keys]
      summary: Increment a counter, or get a value and set its TTL
      description: Requires exactly one of `increment` and `touch`, and `write` permission.
      parameters: &postKeyParameters
        - name: increment
          in: query
          description: Adds this number to the key's decimal value. A missing key counts as 0.
          schema: {type: integer, format: int64}
        - name: ttl
          in: query
          description: With `increment`, the key's TTL if the request creates it.
          schema: {$ref: "#/components/schemas/TimeToLive"}
        - name: touch
          in: query
          description: Sets the TTL of an existing key. A key that was written with a TTL keeps its ETag.
          schema: {$ref: "#/components/schemas/TimeToLive"}
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IfNoneMatch"
        - $ref: "#/components/parameters/IdempotencyKey"
      responses: &postKeyResponses
        "200": {$ref: "#/components/responses/ValueUpdated"}
        "404": {$ref: "#/components/responses/Missing"}
        "412": {$ref: "#/components/responses/ConditionFailed"}
        "504": {$ref: "#/components/responses/MaybeApplied"}
        default: {$ref: "#/components/responses/Failed"}
    delete:
      operationId: deleteKey
      tags: [keys]
      summary: Delete a key
      parameters: &deleteKeyParameters
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IfNoneMatch"
        - $ref: "#/components/parameters/IdempotencyKey"
      responses: &deleteKeyResponses
        "204": {$ref: "#/components/responses/Written"}
        "404": {$ref: "#/components/responses/Missing"}
        "412": {$ref: "#/components/responses/ConditionFailed"}
        "504": {$ref: "#/components/responses/MaybeApplied"}
        default: {$ref: "#/components/responses/Failed"}

  /v1/maps/{map}/ttl/{key}:
    parameters:
      - $ref: "#/components/parameters/Map"
      - $ref: "#/components/parameters/Key"
    get:
      operationId: getTTL
      tags: [keys]
      summary: Get a key's remaining TTL
      responses: &getTTLResponses
        "200": {$ref: "#/components/responses/TTLRead"}
        "404": {$ref: "#/components/responses/Missing"}
        default: {$ref: "#/components/responses/Failed"}

  /v1/maps/{map}/kv:
    parameters:
      - $ref: "#/components/parameters/Map"
    get:
      operationId: listKeys
      tags: [keys]
      summary: List a page of keys and values, in key order
      parameters: &listKeysParameters
        - $ref: "#/components/parameters/Prefix"
        - name: delimiter
          in: query
          description: Groups the keys that contain this text after the prefix into `prefixes`. Not allowed with `revision`.
          schema: {type: string, minLength: 1}
        - {name: after, in: query, description: "The previous page's `next` value.", schema: {type: string}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 1000, default: 100}}
        - $ref: "#/components/parameters/AtRevision"
        - $ref: "#/components/parameters/Consistency"
        - $ref: "#/components/parameters/LeastRevision"
      responses: &listKeysResponses
        "200": {$ref: "#/components/responses/PageRead"}
        "410": {$ref: "#/components/responses/NotKept"}
        default: {$ref: "#/components/responses/Failed"}
    delete:
      operationId: deletePrefix
      tags: [keys]
      summary: Atomically delete all keys with a prefix
      parameters: &deletePrefixParameters
        - name: prefix
          in: query
          required: true
          allowEmptyValue: true
          description: The key prefix to delete. An empty prefix deletes all keys.
          schema: {type: string}
        - name: "yes"
          in: query
          required: true
          description: Confirms the deletion. It must equal the prefix, or the map's name if the prefix is empty.
          schema: {type: string}
        - $ref: "#/components/parameters/IdempotencyKey"
      responses: &deletePrefixResponses
        "200": {$ref: "#/components/responses/PrefixDeleted"}
        "504": {$ref: "#/components/responses/MaybeApplied"}
        default: {$ref: "#/components/responses/Failed"}

  /v1/maps/{map}/txn:
    parameters:
      - $ref: "#/components/parameters/Map"
    post:
      operationId: txn
      tags: [keys]
      summary: Atomically update several keys if all conditions hold
      parameters: &txnParameters
        - $ref: "#/components/parameters/IdempotencyKey"
      requestBody: &txnBody
        required: true
        description: Up to 8 MiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Transaction"}
      responses: &txnResponses
        "200": {$ref: "#/components/responses/Incremented"}
        "204": {$ref: "#/components/responses/Written"}
        "412": {$ref: "#/components/responses/ConditionFailed"}
        "504": {$ref: "#/components/responses/MaybeApplied"}
        default: {$ref: "#/components/responses/Failed"}

  /v1/maps/{map}/state:
    parameters:
      - $ref: "#/components/parameters/Map"
    get:
      operationId: getState
      tags: [keys]
      summary: Get all keys and values as one JSON object
      parameters: &getStateParameters
        - name: from
          in: query
          description: "The replica to read: `primary`, `standby` or a node's name."
          schema: {type: string}
        - $ref: "#/components/parameters/AtRevision"
        - $ref: "#/components/parameters/Consistency"
        - $ref: "#/components/parameters/LeastRevision"
      responses: &getStateResponses
        "200": {$ref: "#/components/responses/StateRead"}
        "410": {$ref: "#/components/responses/NotKept"}
        default: {$ref: "#/components/responses/Failed"}
    patch:
      operationId: patchState
      tags: [keys]
      summary: Atomically update several keys
      parameters: &patchStateParameters
        - name: Prefer
          in: header
          description: With `return=minimal`, the response has no body.
          schema: {type: string}
        - $ref: "#/components/parameters/IdempotencyKey"
      requestBody: &patchStateBody
        required: true
        description: Up to 8 MiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Patch"}
      responses: &patchStateResponses
        "200": {$ref: "#/components/responses/StatePatched"}
        "204": {$ref: "#/components/responses/Patched"}
        "504": {$ref: "#/components/responses/MaybeApplied"}
        default: {$ref: "#/components/responses/Failed"}

  /v1/maps/{map}/watch:
    parameters:
      - $ref: "#/components/parameters/Map"
    get:
      operationId: watch
      tags: [keys]
      summary: Watch for changes, as server-sent events
      description: The response is unbounded, so use a client method that streams the body.
      parameters: &watchParameters
        - $ref: "#/components/parameters/Prefix"
        - name: since
          in: query
          description: Start with the changes after this revision instead of a snapshot.
          schema: {$ref: "#/components/schemas/Revision"}
        - {name: Last-Event-ID, in: header, description: Overrides `since`., schema: {type: string}}
        - $ref: "#/components/parameters/Consistency"
        - $ref: "#/components/parameters/LeastRevision"
      responses: &watchResponses
        "200": {$ref: "#/components/responses/Events"}
        "410": {$ref: "#/components/responses/NotKept"}
        default: {$ref: "#/components/responses/Failed"}

  /v1/kv/{key}:
    parameters:
      - $ref: "#/components/parameters/Key"
    get:
      operationId: getDefaultKey
      tags: [short]
      summary: Get a key's value
      parameters: *getKeyParameters
      responses: *getKeyResponses
    put:
      operationId: putDefaultKey
      tags: [short]
      summary: Set a key's value
      parameters: *putKeyParameters
      requestBody: *putKeyBody
      responses: *putKeyResponses
    post:
      operationId: postDefaultKey
      tags: [short]
      summary: Increment a counter, or get a value and set its TTL
      parameters: *postKeyParameters
      responses: *postKeyResponses
    delete:
      operationId: deleteDefaultKey
      tags: [short]
      summary: Delete a key
      parameters: *deleteKeyParameters
      responses: *deleteKeyResponses
  /v1/ttl/{key}:
    parameters:
      - $ref: "#/components/parameters/Key"
    get:
      operationId: getDefaultTTL
      tags: [short]
      summary: Get a key's remaining TTL
      responses: *getTTLResponses
  /v1/kv:
    get:
      operationId: listDefaultKeys
      tags: [short]
      summary: List a page of keys and values, in key order
      parameters: *listKeysParameters
      responses: *listKeysResponses
    delete:
      operationId: deleteDefaultPrefix
      tags: [short]
      summary: Atomically delete all keys with a prefix
      parameters: *deletePrefixParameters
      responses: *deletePrefixResponses
  /v1/txn:
    post:
      operationId: defaultTxn
      tags: [short]
      summary: Atomically update several keys if all conditions hold
      parameters: *txnParameters
      requestBody: *txnBody
      responses: *txnResponses
  /v1/state:
    get:
      operationId: getDefaultState
      tags: [short]
      summary: Get all keys and values as one JSON object
      parameters: *getStateParameters
      responses: *getStateResponses
    patch:
      operationId: patchDefaultState
      tags: [short]
      summary: Atomically update several keys
      parameters: *patchStateParameters
      requestBody: *patchStateBody
      responses: *patchStateResponses
  /v1/watch:
    get:
      operationId: watchDefault
      tags: [short]
      summary: Watch for changes, as server-sent events
      parameters: *watchParameters
      responses: *watchResponses

  /v1/maps:
    get:
      operationId: listMaps
      tags: [maps]
      summary: List the maps that the user may read
      description: Served only by monitors.
      responses:
        "200":
          description: "The maps, with `default` first and the rest sorted by name."
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/MapStatus"}}
        default: {$ref: "#/components/responses/Failed"}
    post:
      operationId: createMap
      tags: [maps]
      summary: Create a map
      description: Served only by monitors. Requires `admin` permission.
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/NewMap"}
      responses:
        "200": {$ref: "#/components/responses/MapChanged"}
        "409": {$ref: "#/components/responses/Conflict"}
        default: {$ref: "#/components/responses/Failed"}
  /v1/maps/{map}:
    parameters:
      - $ref: "#/components/parameters/Map"
    get:
      operationId: getMap
      tags: [maps]
      summary: Get a map's primary, replicas and size
      responses:
        "200":
          description: The map's status, as known to the responding process.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/MapStatus"}
        "404": {$ref: "#/components/responses/Missing"}
        default: {$ref: "#/components/responses/Failed"}
    patch:
      operationId: limitMap
      tags: [maps]
      summary: Set a map's limit
      description: Served only by monitors. Requires `admin` permission.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [limit]
              properties:
                limit: {$ref: "#/components/schemas/MapLimit"}
      responses:
        "200": {$ref: "#/components/responses/MapChanged"}
        "404": {$ref: "#/components/responses/Missing"}
        default: {$ref: "#/components/responses/Failed"}
    delete:
      operationId: dropMap
      tags: [maps]
      summary: Delete a map and all its data
      description: Served only by monitors. Requires `admin` permission.
      parameters:
        - {name: "yes", in: query, required: true, description: The map's name as confirmation., schema: {type: string}}
        - name: confirm_stopped
          in: query
          description: Confirms that the primary is stopped, if the monitors cannot reach it.
          schema: {type: boolean}
      responses:
        "200": {$ref: "#/components/responses/MapChanged"}
        "404": {$ref: "#/components/responses/Missing"}
        default: {$ref: "#/components/responses/Failed"}

  /health:
    get:
      operationId: checkHealth
      tags: [process]
      summary: Check that the process can serve a read
      security: []
      responses:
        "200": {$ref: "#/components/responses/HealthChecked"}
        "503": {$ref: "#/components/responses/HealthChecked"}
  /livez:
    get:
      operationId: checkLive
      tags: [process]
      summary: Check that the process is alive
      security: []
      responses:
        "200": {description: The process is alive.}
        "503": {description: One of its replicas is deadlocked.}
  /readyz:
    get:
      operationId: checkReady
      tags: [process]
      summary: Check that a node is in sync, or a monitor has caught up
      security: []
      responses:
        "200": {description: "The node is in sync, or the monitor has caught up with the leader and is listed in any reachable tiebreaker bucket."}
        "503": {description: The process is not ready. The body gives the reason to users who may read all maps.}
  /primary:
    get:
      operationId: checkPrimary
      tags: [process]
      summary: Check that the node is the primary
      parameters: &roleParameters
        - name: map
          in: query
          description: The map to check. Maps other than `default` require read permission.
          schema: {$ref: "#/components/schemas/Name"}
      responses: &roleResponses
        "200":
          description: The node has the role and its replica is serving reads.
          headers:
            Understudy-Epoch:
              description: The replica's epoch. Sent only to users who may read the map.
              schema: {type: string}
        "401": {description: Maps other than `default` require authentication.}
        "503": {description: The process does not have the role. Monitors never do.}
  /replica:
    get:
      operationId: checkReplica
      tags: [process]
      summary: Check that the node is an in-sync standby
      parameters: *roleParameters
      responses: *roleResponses
  /standby:
    get:
      operationId: checkStandby
      tags: [process]
      summary: Check that the node is an in-sync standby
      parameters: *roleParameters
      responses: *roleResponses
  /read-only:
    get:
      operationId: checkReadOnly
      tags: [process]
      summary: Check that the node is the primary or an in-sync standby
      parameters: *roleParameters
      responses: *roleResponses
  /v1/openapi.yaml:
    get:
      operationId: getOpenAPI
      tags: [process]
      summary: Get the OpenAPI specification
      responses:
        "200":
          description: The specification for the responding process's version.
          content:
            application/yaml: {}
        default: {$ref: "#/components/responses/Failed"}

components:
  securitySchemes:
    password: {type: http, scheme: bearer, description: A user's password. It embeds the user name.}
    basic: {type: http, scheme: basic, description: A user's name and password.}

  parameters:
    Map:
      name: map
      in: path
      required: true
      schema: {$ref: "#/components/schemas/Name"}
    Key:
      name: key
      in: path
      required: true
      description: The key, 1 to 8,192 bytes long. It may contain slashes.
      schema: {type: string, minLength: 1}
    Prefix:
      name: prefix
      in: query
      description: Include only keys with this prefix.
      schema: {type: string}
    AtRevision:
      name: revision
      in: query
      description: Read the map as of this revision.
      schema: {$ref: "#/components/schemas/Revision"}
    Consistency:
      name: Understudy-Consistency
      in: header
      schema: {$ref: "#/components/schemas/ConsistencyLevel"}
    LeastRevision:
      name: Understudy-Revision
      in: header
      description: The minimum revision for a `session` read. Send the value from your last response.
      schema: {$ref: "#/components/schemas/Revision"}
    IfMatch:
      name: If-Match
      in: header
      description: The key must match one of these quoted ETags. With `*`, it must exist.
      schema: {type: string}
    IfNoneMatch:
      name: If-None-Match
      in: header
      description: The key must match none of these ETags. With `*`, it must not exist.
      schema: {type: string}
    IdempotencyKey:
      name: Idempotency-Key
      in: header
      description: |
        Writes with the same key are deduplicated for ten minutes. Use 1 to 64 printable ASCII characters,
        or the `key` of an `outcome_unknown` error, which may be longer.
      schema: {type: string, minLength: 1}

  headers:
    EntityTag:
      description: The revision of the key's last write, in double quotes.
      required: true
      schema: {type: string, pattern: '^"[0-9]+"$'}
    Node:
      description: The node that served the request, or the process that rejected it.
      schema: {type: string}
    MapRevision:
      description: The revision that was read, or that the write created.
      schema: {$ref: "#/components/schemas/Revision"}
    Replicas:
      description: The number of replicas that have the write on disk.
      schema: {type: integer}
    Repeated:
      description: The write was a duplicate, and this is the original response.
      schema: {type: boolean}

  responses:
    ValueRead:
      description: The raw value.
      headers: &keyHeaders
        ETag: {$ref: "#/components/headers/EntityTag"}
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
      content:
        application/octet-stream:
          schema: {type: string, format: binary}
    NotModified:
      description: The key matches `If-None-Match`.
      headers: *keyHeaders
    PageRead:
      description: A page of keys. It is cut short after 4 MiB, or 64 KiB with `delimiter`.
      headers: &readHeaders
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Page"}
    TTLRead:
      description: The key exists. The response is always linearizable, and must not be cached.
      headers: *readHeaders
      content:
        application/json:
          schema: {$ref: "#/components/schemas/RemainingTTL"}
    StateRead:
      description: All keys and values.
      headers: *readHeaders
      content:
        application/json:
          schema: {$ref: "#/components/schemas/State"}
    Events:
      description: |
        Server-sent events with JSON data. The stream continues through failovers. To resume it without gaps or
        duplicates, send the last event ID as `Last-Event-ID`.

        | Event | Data schema |
        |---|---|
        | `snapshot` | `SnapshotEvent` |
        | `batch` | `BatchEvent` |
        | `error` | `Problem`; ends the stream |
      headers: *readHeaders
      content:
        text/event-stream:
          schema: {type: string, format: binary}
    KeyWritten:
      description: The key was set.
      headers: &keyWriteHeaders
        ETag: {$ref: "#/components/headers/EntityTag"}
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
        Understudy-Replicas: {$ref: "#/components/headers/Replicas"}
        Understudy-Repeated: {$ref: "#/components/headers/Repeated"}
    ValueUpdated:
      description: The raw value. After an increment, that is the sum in decimal.
      headers: *keyWriteHeaders
      content:
        application/octet-stream:
          schema: {type: string, format: binary}
    Written:
      description: The write was applied.
      headers: &writeHeaders
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
        Understudy-Replicas: {$ref: "#/components/headers/Replicas"}
        Understudy-Repeated: {$ref: "#/components/headers/Repeated"}
    Incremented:
      description: The write was applied, and contained increments.
      headers: *writeHeaders
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Sums"}
    PrefixDeleted:
      description: All keys with the prefix were deleted.
      headers: *writeHeaders
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Deletion"}
    StatePatched:
      description: The write was applied. The body contains all keys and values.
      headers: *writeHeaders
      content:
        application/json:
          schema: {$ref: "#/components/schemas/State"}
    Patched:
      description: The write was applied. The client declined the body, or the map could not be read afterwards.
      headers:
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
        Understudy-Replicas: {$ref: "#/components/headers/Replicas"}
        Understudy-Repeated: {$ref: "#/components/headers/Repeated"}
        Preference-Applied: {schema: {type: string}}
    MapChanged:
      description: The map was created, changed or deleted.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/MapChange"}
    HealthChecked:
      description: The result, in etcd's format.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Health"}
    Failed:
      description: Any other error. See `ErrorCode` for the status codes.
      headers:
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
        Retry-After: {description: The number of seconds to wait before retrying., schema: {type: integer}}
        WWW-Authenticate: {description: Sent with status 401., schema: {type: string}}
      content: &problem
        application/problem+json:
          schema: {$ref: "#/components/schemas/Problem"}
    Missing:
      description: The key or map does not exist.
      headers: *writeHeaders
      content: *problem
    Conflict:
      description: The request conflicts with the current state, for example because the map already exists.
      headers: &nodeHeader
        Understudy-Node: {$ref: "#/components/headers/Node"}
      content: *problem
    NotKept:
      description: The revision has been compacted.
      headers: *readHeaders
      content: *problem
    ConditionFailed:
      description: A precondition failed, and nothing was changed.
      headers:
        ETag: {description: "The key's ETag, for reads.", schema: {type: string}}
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
        Understudy-Replicas: {$ref: "#/components/headers/Replicas"}
        Understudy-Repeated: {$ref: "#/components/headers/Repeated"}
      content: *problem
    MaybeApplied:
      description: The write may have been applied. Retry it with the error's `key` as the `Idempotency-Key`.
      headers: *nodeHeader
      content: *problem

  schemas:
    Name:
      type: string
      description: A map name.
      pattern: "^[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}$"
      example: default
    Revision:
      type: string
      description: A per-map counter that increases with every change.
      pattern: "^[0-9]+$"
      example: "42"
    KeyText:
      type: string
      description: |
        A key. Keys that are not UTF-8 or that start with `base64:` are encoded as `base64:` followed by unpadded
        base64url.
      minLength: 1
    TimeToLive:
      type: string
      description: |
        The key's TTL, as seconds or a duration: `60`, `30m` or `7d`. It must be positive, and is rounded up to seconds.
        The key is deleted when it expires, unless it is rewritten or touched first.
      example: 30s
    RemainingTTL:
      type: object
      properties:
        ttl:
          type: string
          description: A lower bound on the time until expiry, in seconds. Absent if the key does not expire.
          pattern: "^[0-9]+s$"
          example: 59s
    Integer:
      type: string
      description: A signed 64-bit integer in decimal.
      pattern: "^-?[0-9]+$"
      example: "1"
    Sums:
      type: object
      properties:
        values:
          type: object
          description: |
            The new values of the incremented keys, which are encoded as in `KeyText`. May be absent for a duplicate of a
            request with several changes, if the deduplication cache could not retain them.
          additionalProperties: {$ref: "#/components/schemas/Integer"}
    ConsistencyLevel:
      type: string
      description: |
        The state that a read must reflect:
        - `linearizable`, the default: every write that was acknowledged before the request.
        - `session`: everything up to the revision in the header `Understudy-Revision`.
        - `stale`: the node's local state, which may lag.
      enum: [linearizable, session, stale]
    Item:
      type: object
      description: A key/value pair. UTF-8 values are in `value`, and all others in `base64`.
      required: [key, etag]
      properties:
        key: {$ref: "#/components/schemas/KeyText"}
        value: {type: string}
        base64: {type: string, format: byte}
        etag: {type: string, description: "The key's `ETag`, including its quotes."}
    Page:
      type: object
      required: [items]
      properties:
        items: {type: array, items: {$ref: "#/components/schemas/Item"}}
        prefixes:
          type: array
          description: With `delimiter`, the folders. They share one order and one limit with `items`.
          items: {$ref: "#/components/schemas/KeyText"}
        next: {type: string, description: The `after` value for the next page. Absent on the last page.}
    State:
      type: object
      description: Values by key. Keys are encoded as in `KeyText`.
      additionalProperties: {$ref: "#/components/schemas/StateValue"}
    StateValue:
      oneOf:
        - type: string
        - $ref: "#/components/schemas/BinaryValue"
    BinaryValue:
      type: object
      description: A value that is not UTF-8.
      required: [base64]
      properties:
        base64: {type: string, format: byte}
    Patch:
      type: object
      description: A JSON merge patch (RFC 7396) of strings. `null` deletes a key. Keys are encoded as in `KeyText`.
      additionalProperties: {type: string, nullable: true}
    Transaction:
      type: object
      required: [then]
      properties:
        if: {type: array, items: {$ref: "#/components/schemas/Condition"}}
        then:
          type: array
          description: Each key may appear only once.
          minItems: 1
          items: {$ref: "#/components/schemas/Change"}
    Condition:
      type: object
      description: Contains `key` and exactly one other field.
      required: [key]
      properties:
        key: {$ref: "#/components/schemas/KeyText"}
        etag: {type: string, description: "The expected revision of the key's last write. Quotes are optional."}
        exists: {type: boolean}
        value: {type: string, description: The expected value.}
        base64: {type: string, format: byte, description: "Like `value`, for binary data."}
    Change:
      type: object
      description: |
        Contains `key` and exactly one of `value`, `base64`, `increment` and `delete`. All but `delete` may have a `ttl`,
        which an increment applies only if it creates the key.
      required: [key]
      properties:
        key: {$ref: "#/components/schemas/KeyText"}
        value: {type: string, description: The new value.}
        base64: {type: string, format: byte, description: "Like `value`, for binary data."}
        increment: {$ref: "#/components/schemas/Integer"}
        delete: {type: boolean, description: Deletes the key if it exists.}
        ttl: {$ref: "#/components/schemas/TimeToLive"}
    Deletion:
      type: object
      properties:
        deleted:
          type: integer
          format: int64
          description: The number of keys deleted. May be absent for a duplicate request if the deduplication cache was full.
    SnapshotEvent:
      type: object
      description: One chunk of the watch's initial snapshot.
      required: [items]
      properties:
        first: {type: boolean, description: Marks the first chunk. Discard all previous state.}
        last: {type: boolean}
        items: {type: array, items: {$ref: "#/components/schemas/Item"}}
    BatchEvent:
      type: object
      description: All changes made by one write.
      required: [revision, changes]
      properties:
        revision: {$ref: "#/components/schemas/Revision"}
        changes: {type: array, items: {$ref: "#/components/schemas/ChangedKey"}}
    ChangedKey:
      type: object
      description: Contains `key` and exactly one other field.
      required: [key]
      properties:
        key: {$ref: "#/components/schemas/KeyText"}
        value: {type: string}
        base64: {type: string, format: byte}
        deleted: {type: boolean}
    NewMap:
      type: object
      required: [name]
      properties:
        name: {$ref: "#/components/schemas/Name"}
        limit: {$ref: "#/components/schemas/MapLimit"}
    MapLimit:
      type: integer
      format: int64
      description: The size in bytes above which the map rejects writes. It is at least 1 MiB, or 0 for none.
    MapID:
      type: number
      format: double
      description: An integer below 2^53.
    MapChange:
      type: object
      required: [name, map]
      properties:
        name: {$ref: "#/components/schemas/Name"}
        map: {$ref: "#/components/schemas/MapID"}
        primary: {type: string, description: The new map's primary.}
        members: {type: array, items: {type: string}, description: The nodes that host the new map's replicas.}
        serving: {type: boolean, description: Whether the new map is serving requests.}
        limit: {$ref: "#/components/schemas/MapLimit"}
        bytes: {type: integer, format: int64, description: The map's size after a change of its limit.}
        warning: {type: string, description: What else restricts the map.}
        unconfirmed: {type: string, description: The map's primary if it may still be serving clients as before.}
    MapStatus:
      type: object
      required: [name, map, epoch, version, primary, serving, size, failover]
      properties:
        name: {$ref: "#/components/schemas/Name"}
        map: {$ref: "#/components/schemas/MapID"}
        epoch: {type: integer, format: int64, description: Increases with each new primary.}
        version: {type: integer, format: int64, description: Increases with each map configuration change.}
        primary: {type: string}
        serving: {type: boolean}
        hidden: {type: boolean, description: Whether a restore of the map is incomplete.}
        size: {$ref: "#/components/schemas/MapSize"}
        members: {type: array, nullable: true, items: {type: string}, description: The nodes that host a replica.}
        in_sync: {type: array, nullable: true, items: {type: string}}
        leaving: {type: array, items: {type: string}, description: The nodes that are leaving the in-sync set.}
        spares: {type: array, nullable: true, items: {type: string}, description: The nodes that could replace a member.}
        failover: {$ref: "#/components/schemas/Failover"}
        limit: {$ref: "#/components/schemas/MapLimit"}
        proxy_hosts: {type: array, items: {type: string}, description: The machines with a proxy. Only in the list of maps.}
        growth:
          type: object
          description: How the size without caches develops. Only in the list of maps.
          properties:
            daily: {type: array, items: {type: integer, format: int64}, description: "Each day's smallest size up to today, or -1."}
            bytes_per_day: {type: integer, format: int64}
            days_left: {type: integer, format: int64, description: Days until the map is full at the current rates.}
    MapSize:
      type: object
      required: [keys, bytes, writes]
      properties:
        keys: {type: integer, format: int64, description: Includes the internal keys of Redis data.}
        bytes: {type: integer, format: int64, description: Memory usage.}
        internal_keys: {type: integer, format: int64, description: The part of `keys` that Redis clients do not see.}
        cached_bytes: {type: integer, format: int64, description: The part of `bytes` that is in Redis caches.}
        max_bytes: {type: integer, format: int64, description: The lowest of the map's limit and its members' `--max-bytes`.}
        writes: {type: integer, format: int64, description: Writes since the map was created.}
        client_writes: {type: integer, format: int64, description: Requests that have changed the map. Only differences on one primary are meaningful.}
        limit: {type: integer, format: int64, description: "Bytes that the map may use, or 0 for no limit. Only its primary reports it."}
        capacity:
          type: object
          description: The memory limit that leaves the map the fewest free bytes. Absent if there is none.
          required: [limit, used]
          properties:
            node: {type: string, description: The member whose budget for all maps is the limit. Absent for the map's own limit or `--max-bytes`.}
            limit: {type: integer, format: int64, description: The limit in bytes.}
            used: {type: integer, format: int64, description: Bytes that count toward the limit.}
            cached: {type: integer, format: int64, description: The part of `used` that is in Redis caches.}
            deleted: {type: integer, format: int64, description: The part of `used` that deleted keys occupy until the next write.}
        expiring:
          type: array
          description: The number of keys with a TTL in each Redis database. Only the map's primary reports it.
          items: {type: integer}
        caches:
          type: array
          description: The Redis databases that evict keys. Only the map's primary reports them.
          items:
            type: object
            required: [database, limit, bytes, keys, evicted]
            properties:
              database: {type: integer}
              limit: {type: integer, format: int64, description: The declared limit in bytes.}
              bytes: {type: integer, format: int64, description: Memory usage.}
              keys: {type: integer, format: int64}
              evicted: {type: integer, format: int64, description: Keys that this node has evicted since it started.}
    Failover:
      type: object
      description: What would happen if the primary failed now.
      required: [possible, candidate, loss, crash_failover_ms, hang_failover_ms]
      properties:
        possible: {type: boolean, description: "Whether failover is possible. With a tiebreaker bucket, this covers losing the primary's machine."}
        candidate: {type: string, description: "The node to be promoted. If `possible` is false, only after a process failure."}
        reason:
          type: object
          description: Why failover is not possible. Absent if it is.
          required: [code, summary]
          properties:
            code: {type: string, description: "A stable identifier, such as `node_down`."}
            summary: {type: string}
            next_step: {type: string}
        loss: {type: string, description: Which writes would be lost.}
        crash_failover_ms: {type: integer, format: int64, description: The time until promotion after a crash.}
        hang_failover_ms: {type: integer, format: int64, description: "The time until promotion after a hang, power loss or partition."}
    Health:
      type: object
      required: [health, reason]
      properties:
        health: {type: string, pattern: "^(true|false)$"}
        reason: {type: string}
    Problem:
      type: object
      description: An error (RFC 9457).
      required: [type, title, status, code, retryable, detail]
      properties:
        type: {type: string}
        title: {type: string}
        status: {type: integer}
        code: {$ref: "#/components/schemas/ErrorCode"}
        retryable: {type: boolean, description: "Whether the request is safe to retry and may succeed later."}
        detail: {type: string, description: A human-readable explanation.}
        key: {type: string, description: "For `outcome_unknown`, the `Idempotency-Key` to retry with."}
    ErrorCode:
      type: string
      description: |
        A machine-readable error code; see /usr/share/understudy/docs/http-api.md#errors. Newer versions may add codes.

        | Status | Codes |
        |---|---|
        | 400 | `bad_request`, `future_revision`, `unsupported_version` |
        | 401 | `unauthenticated` |
        | 403 | `forbidden` |
        | 404 | `not_found`, `no_such_map`, `key_not_found` |
        | 405 | `bad_request` |
        | 409 | `stale_version`, `session_expired`, `lease_exists`, `wrong_type`, `would_lose_data`, `wrong_cluster`, `duplicate_node`, `stale_registry` |
        | 410 | `compacted`, `lease_not_found` |
        | 412 | `precondition_failed` |
        | 413 | `too_large` |
        | 422 | `not_updatable`, `id_reused` |
        | 500 | `internal` |
        | 503 | `no_primary`, `not_primary`, `fenced`, `no_leader`, `too_few_replicas`, `overloaded`, `expiring`, `request_expired` |
        | 504 | `outcome_unknown` |
        | 507 | `disk_full`, `out_of_memory` |
      enum:
        - bad_request
        - compacted
        - disk_full
        - duplicate_node
        - fenced
        - forbidden
        - future_revision
        - id_reused
        - internal
        - key_not_found
        - lease_exists
        - lease_not_found
        - no_leader
        - no_primary
        - no_such_map
        - not_found
        - not_primary
        - not_updatable
        - out_of_memory
        - outcome_unknown
        - overloaded
        - expiring
        - precondition_failed
        - stale_registry
        - session_expired
        - stale_version
        - too_few_replicas
        - too_large
        - request_expired
        - unauthenticated
        - unsupported_version
        - would_lose_data
        - wrong_cluster
        - wrong_type
