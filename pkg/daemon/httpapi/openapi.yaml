# This file is written by hand. After a change, run: go generate ./deploy/test/internal/apiclient
openapi: 3.0.3
info:
  title: Understudy
  version: "1"
  description: |
    Reads, writes and watches the keys of a cluster. docs/http.md explains the same with examples.

    Ask any monitor or node. During a failover it waits for the new primary, and sends the request again.

    Keys and values are any bytes. In a path, a key is percent-encoded: `a/b` is `a%2Fb`, and the byte FF is `%FF`.
    Many clients drop the keys `.` and `..` from a path. Write those in a transaction, and read them in a page.

    HEAD works wherever GET does. The paths for operators and for the clients of etcd are not described here.
servers:
  - url: /
security:
  - password: []
  - basic: []
  - {} # A cluster without encryption has no users.
tags:
  - {name: keys, description: "The data of any map. Every cluster has the map `default`."}
  - {name: short, description: "The same for the map `default`, without its name in the path."}
  - {name: maps, description: "The maps of the cluster."}
  - {name: process, description: "Checks for load balancers, and this file. OPTIONS of a check has the status of GET."}

paths:
  /v1/maps/{map}/kv/{key}:
    parameters:
      - $ref: "#/components/parameters/Map"
      - $ref: "#/components/parameters/Key"
    get:
      operationId: getKey
      tags: [keys]
      summary: Read the value of a key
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
      summary: Set the value of a key
      parameters: &putKeyParameters
        - {name: ttl, in: query, schema: {$ref: "#/components/schemas/TimeToLive"}}
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IfNoneMatch"
        - $ref: "#/components/parameters/IdempotencyKey"
      requestBody: &putKeyBody
        description: The value, up to 1.5 MiB. It may be empty.
        content:
          application/octet-stream:
            schema: {type: string, format: binary}
      responses: &putKeyResponses
        "204": {$ref: "#/components/responses/KeyWritten"}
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

  /v1/maps/{map}/kv:
    parameters:
      - $ref: "#/components/parameters/Map"
    get:
      operationId: listKeys
      tags: [keys]
      summary: Read a page of keys and values, in the order of the keys
      parameters: &listKeysParameters
        - $ref: "#/components/parameters/Prefix"
        - {name: after, in: query, description: "`next` of the previous page.", schema: {type: string}}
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
      summary: Delete all keys with a prefix, at one revision
      parameters: &deletePrefixParameters
        - name: prefix
          in: query
          required: true
          allowEmptyValue: true
          description: The keys that begin with these bytes are deleted. An empty prefix deletes all keys.
          schema: {type: string}
        - name: "yes"
          in: query
          required: true
          description: The prefix once more. For an empty prefix, the name of the map.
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
      summary: Change several keys at one revision, if all conditions hold
      parameters: &txnParameters
        - $ref: "#/components/parameters/IdempotencyKey"
      requestBody: &txnBody
        required: true
        description: Up to 8 MiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Transaction"}
      responses: &txnResponses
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
      summary: Read all keys and values as one object
      parameters: &getStateParameters
        - name: from
          in: query
          description: "`primary`, `standby` or the name of a node: read that copy."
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
      summary: Change several keys at one revision
      parameters: &patchStateParameters
        - name: Prefer
          in: header
          description: With `return=minimal`, the answer has no body.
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
      summary: Follow every change, as server-sent events
      description: The answer does not end. Use a method of the client that returns the body as a stream.
      parameters: &watchParameters
        - $ref: "#/components/parameters/Prefix"
        - name: since
          in: query
          description: Begin with the changes after this revision, and not with a snapshot.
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
      summary: Read the value of a key
      parameters: *getKeyParameters
      responses: *getKeyResponses
    put:
      operationId: putDefaultKey
      tags: [short]
      summary: Set the value of a key
      parameters: *putKeyParameters
      requestBody: *putKeyBody
      responses: *putKeyResponses
    delete:
      operationId: deleteDefaultKey
      tags: [short]
      summary: Delete a key
      parameters: *deleteKeyParameters
      responses: *deleteKeyResponses
  /v1/kv:
    get:
      operationId: listDefaultKeys
      tags: [short]
      summary: Read a page of keys and values, in the order of the keys
      parameters: *listKeysParameters
      responses: *listKeysResponses
    delete:
      operationId: deleteDefaultPrefix
      tags: [short]
      summary: Delete all keys with a prefix, at one revision
      parameters: *deletePrefixParameters
      responses: *deletePrefixResponses
  /v1/txn:
    post:
      operationId: defaultTxn
      tags: [short]
      summary: Change several keys at one revision, if all conditions hold
      parameters: *txnParameters
      requestBody: *txnBody
      responses: *txnResponses
  /v1/state:
    get:
      operationId: getDefaultState
      tags: [short]
      summary: Read all keys and values as one object
      parameters: *getStateParameters
      responses: *getStateResponses
    patch:
      operationId: patchDefaultState
      tags: [short]
      summary: Change several keys at one revision
      parameters: *patchStateParameters
      requestBody: *patchStateBody
      responses: *patchStateResponses
  /v1/watch:
    get:
      operationId: watchDefault
      tags: [short]
      summary: Follow every change, as server-sent events
      parameters: *watchParameters
      responses: *watchResponses

  /v1/maps:
    get:
      operationId: listMaps
      tags: [maps]
      summary: List the maps that the user may read
      description: Only monitors answer this.
      responses:
        "200":
          description: "`default`, then the others by name."
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/MapStatus"}}
        default: {$ref: "#/components/responses/Failed"}
    post:
      operationId: createMap
      tags: [maps]
      summary: Create a map
      description: Only monitors answer this. It needs the right `admin`.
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
      summary: Read the primary, the copies and the size of a map
      responses:
        "200":
          description: The map, as the process that answers knows it.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/MapStatus"}
        "404": {$ref: "#/components/responses/Missing"}
        default: {$ref: "#/components/responses/Failed"}
    delete:
      operationId: dropMap
      tags: [maps]
      summary: Delete a map and all its data
      description: Only monitors answer this. It needs the right `admin`.
      parameters:
        - {name: "yes", in: query, required: true, description: The name of the map once more., schema: {type: string}}
        - name: primary_is_stopped
          in: query
          description: Confirms that a primary which the monitors cannot reach does not run any more.
          schema: {type: boolean}
      responses:
        "200": {$ref: "#/components/responses/MapChanged"}
        "404": {$ref: "#/components/responses/Missing"}
        default: {$ref: "#/components/responses/Failed"}

  /health:
    get:
      operationId: checkHealth
      tags: [process]
      summary: Could this process answer a read now?
      security: []
      responses:
        "200": {$ref: "#/components/responses/HealthChecked"}
        "503": {$ref: "#/components/responses/HealthChecked"}
  /livez:
    get:
      operationId: checkLive
      tags: [process]
      summary: Does this process run?
      security: []
      responses:
        "200": {description: It runs.}
        "503": {description: A copy of a map hangs in it.}
  /readyz:
    get:
      operationId: checkReady
      tags: [process]
      summary: Can this process do its work?
      security: []
      responses:
        "200": {description: "A node is in sync, or a monitor has caught up with a leader, and is in the object of a bucket that it reaches."}
        "503": {description: It cannot. A user who may read all maps gets the reason in the body.}
  /primary:
    get:
      operationId: checkPrimary
      tags: [process]
      summary: Is this process the primary?
      parameters: &roleParameters
        - name: map
          in: query
          description: Another map than `default` needs the login of a user who may read it.
          schema: {$ref: "#/components/schemas/Name"}
      responses: &roleResponses
        "200":
          description: It is, and its copy answers reads.
          headers:
            Understudy-Epoch:
              description: The epoch of the copy, for a user who may read the map.
              schema: {type: string}
        "401": {description: The login for another map than `default` is missing.}
        "503": {description: It is not. Monitors always answer so.}
  /replica:
    get:
      operationId: checkReplica
      tags: [process]
      summary: Is this process a standby in sync?
      parameters: *roleParameters
      responses: *roleResponses
  /standby:
    get:
      operationId: checkStandby
      tags: [process]
      summary: Is this process a standby in sync?
      parameters: *roleParameters
      responses: *roleResponses
  /read-only:
    get:
      operationId: checkReadOnly
      tags: [process]
      summary: Is this process the primary, or a standby in sync?
      parameters: *roleParameters
      responses: *roleResponses
  /v1/openapi.yaml:
    get:
      operationId: getOpenAPI
      tags: [process]
      summary: Read this file
      responses:
        "200":
          description: The file of the version that this process runs.
          content:
            application/yaml: {}
        default: {$ref: "#/components/responses/Failed"}

components:
  securitySchemes:
    password: {type: http, scheme: bearer, description: The password of a user. It has the name in it.}
    basic: {type: http, scheme: basic, description: The name and the password of a user.}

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
      description: 1 to 1,024 bytes. It may have slashes.
      schema: {type: string, minLength: 1}
    Prefix:
      name: prefix
      in: query
      description: Only the keys that begin with these bytes.
      schema: {type: string}
    AtRevision:
      name: revision
      in: query
      description: Read the map as it was at this revision.
      schema: {$ref: "#/components/schemas/Revision"}
    Consistency:
      name: Understudy-Consistency
      in: header
      schema: {$ref: "#/components/schemas/ConsistencyLevel"}
    LeastRevision:
      name: Understudy-Revision
      in: header
      description: The lowest revision that a `session` read may show. Send the one of your last answer.
      schema: {$ref: "#/components/schemas/Revision"}
    IfMatch:
      name: If-Match
      in: header
      description: The key must have one of these ETags, each in its quotes. With `*` it must exist.
      schema: {type: string}
    IfNoneMatch:
      name: If-None-Match
      in: header
      description: The key must have none of these ETags. With `*` it must not exist.
      schema: {type: string}
    IdempotencyKey:
      name: Idempotency-Key
      in: header
      description: |
        A write with this header is applied once, however often it is sent within ten minutes. Choose 1 to 64 printable
        characters of ASCII, or send the `key` of an `outcome_unknown` error, which may be longer.
      schema: {type: string, minLength: 1}

  headers:
    EntityTag:
      description: The revision of the last write to the key, in double quotes.
      required: true
      schema: {type: string, pattern: '^"[0-9]+"$'}
    Node:
      description: The node whose copy has answered, or the process that has refused the request.
      schema: {type: string}
    MapRevision:
      description: The revision that the answer shows, or that the write has made.
      schema: {$ref: "#/components/schemas/Revision"}
    Copies:
      description: The number of nodes that have the write on disk.
      schema: {type: integer}
    Repeated:
      description: The write was sent before, and this is its first answer again.
      schema: {type: boolean}

  responses:
    ValueRead:
      description: The value, as it was written.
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
      description: A page. It ends early after 4 MiB.
      headers: &readHeaders
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Page"}
    StateRead:
      description: All keys and values.
      headers: *readHeaders
      content:
        application/json:
          schema: {$ref: "#/components/schemas/State"}
    Events:
      description: |
        Server-sent events, whose data is JSON. The stream goes on through a failover. If the connection breaks, send
        the last id as `Last-Event-ID`: nothing is missed or repeated.

        | event | schema of its data |
        |---|---|
        | `snapshot` | `SnapshotEvent` |
        | `batch` | `BatchEvent` |
        | `error` | `Problem`. The stream ends with it |
      headers: *readHeaders
      content:
        text/event-stream:
          schema: {type: string, format: binary}
    KeyWritten:
      description: The key has the value.
      headers:
        ETag: {$ref: "#/components/headers/EntityTag"}
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
        Understudy-Copies: {$ref: "#/components/headers/Copies"}
        Understudy-Repeated: {$ref: "#/components/headers/Repeated"}
    Written:
      description: The write was applied.
      headers: &writeHeaders
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
        Understudy-Copies: {$ref: "#/components/headers/Copies"}
        Understudy-Repeated: {$ref: "#/components/headers/Repeated"}
    PrefixDeleted:
      description: No key has the prefix any more.
      headers: *writeHeaders
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Deletion"}
    StatePatched:
      description: The write was applied. The body has all keys and values.
      headers: *writeHeaders
      content:
        application/json:
          schema: {$ref: "#/components/schemas/State"}
    Patched:
      description: The write was applied. No body was wanted, or the map could not be read afterwards.
      headers:
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
        Understudy-Copies: {$ref: "#/components/headers/Copies"}
        Understudy-Repeated: {$ref: "#/components/headers/Repeated"}
        Preference-Applied: {schema: {type: string}}
    MapChanged:
      description: The map was created or deleted.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/MapChange"}
    HealthChecked:
      description: The answer of etcd.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Health"}
    Failed:
      description: Any other error. The schema `ErrorCode` lists the statuses.
      headers:
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
        Retry-After: {description: The seconds after which the request may be repeated., schema: {type: integer}}
        WWW-Authenticate: {description: With the status 401., schema: {type: string}}
      content: &problem
        application/problem+json:
          schema: {$ref: "#/components/schemas/Problem"}
    Missing:
      description: There is no such key or map.
      headers: *writeHeaders
      content: *problem
    Conflict:
      description: The request does not fit the present state. For example, a map with this name exists.
      headers: &nodeHeader
        Understudy-Node: {$ref: "#/components/headers/Node"}
      content: *problem
    NotKept:
      description: The revision is no longer kept.
      headers: *readHeaders
      content: *problem
    ConditionFailed:
      description: A condition does not hold. Nothing was changed.
      headers:
        ETag: {description: "Of a key that was read.", schema: {type: string}}
        Understudy-Node: {$ref: "#/components/headers/Node"}
        Understudy-Revision: {$ref: "#/components/headers/MapRevision"}
        Understudy-Copies: {$ref: "#/components/headers/Copies"}
        Understudy-Repeated: {$ref: "#/components/headers/Repeated"}
      content: *problem
    MaybeApplied:
      description: The write may have been applied. Repeat it with the `key` of the answer as `Idempotency-Key`.
      headers: *nodeHeader
      content: *problem

  schemas:
    Name:
      type: string
      description: The name of a map.
      pattern: "^[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}$"
      example: default
    Revision:
      type: string
      description: Each change gives its map the next revision.
      pattern: "^[0-9]+$"
      example: "42"
    KeyText:
      type: string
      description: |
        A key. One that is not UTF-8, or that begins with `base64:`, is written as `base64:` and its bytes in base64url
        without `=`.
      minLength: 1
    TimeToLive:
      type: string
      description: The key is deleted after this time, unless it is written again before. It is whole seconds.
      example: 30s
    ConsistencyLevel:
      type: string
      description: |
        What a read must show:
        - `linearizable`, the default: every write that was acknowledged before the request.
        - `session`: everything up to the revision in the header `Understudy-Revision`.
        - `stale`: what the node has now.
      enum: [linearizable, session, stale]
    Item:
      type: object
      description: A key with its value. That is in `value` if it is UTF-8, and otherwise in `base64`.
      required: [key, etag]
      properties:
        key: {$ref: "#/components/schemas/KeyText"}
        value: {type: string}
        base64: {type: string, format: byte}
        etag: {type: string, description: "As the header `ETag`, with its quotes."}
    Page:
      type: object
      required: [items]
      properties:
        items: {type: array, items: {$ref: "#/components/schemas/Item"}}
        next: {type: string, description: The `after` of the next page. The last page has none.}
    State:
      type: object
      description: The value of each key. The names are as in `KeyText`.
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
      description: A JSON merge patch (RFC 7396) of strings. `null` deletes a key. The names are as in `KeyText`.
      additionalProperties: {type: string, nullable: true}
    Transaction:
      type: object
      required: [then]
      properties:
        if: {type: array, items: {$ref: "#/components/schemas/Condition"}}
        then:
          type: array
          description: No key may be changed twice.
          minItems: 1
          items: {$ref: "#/components/schemas/Change"}
    Condition:
      type: object
      description: It has a key, and exactly one of the other fields.
      required: [key]
      properties:
        key: {$ref: "#/components/schemas/KeyText"}
        etag: {type: string, description: "The key was last written at this revision. An ETag may keep its quotes."}
        exists: {type: boolean}
        value: {type: string, description: The key has this value.}
        base64: {type: string, format: byte, description: "The same, for any bytes."}
    Change:
      type: object
      description: It has a key, and exactly one of `value`, `base64` and `delete`. A new value may have a `ttl`.
      required: [key]
      properties:
        key: {$ref: "#/components/schemas/KeyText"}
        value: {type: string, description: The new value.}
        base64: {type: string, format: byte, description: "The same, for any bytes."}
        delete: {type: boolean, description: Deletes the key if it exists.}
        ttl: {$ref: "#/components/schemas/TimeToLive"}
    Deletion:
      type: object
      properties:
        deleted:
          type: integer
          format: int64
          description: The number of keys. A repeated answer lacks it if the map had no room to keep it.
    SnapshotEvent:
      type: object
      description: A part of the keys as they are when the watch begins.
      required: [items]
      properties:
        first: {type: boolean, description: Forget all keys that you had before.}
        last: {type: boolean}
        items: {type: array, items: {$ref: "#/components/schemas/Item"}}
    BatchEvent:
      type: object
      description: All changes of one write.
      required: [revision, changes]
      properties:
        revision: {$ref: "#/components/schemas/Revision"}
        changes: {type: array, items: {$ref: "#/components/schemas/ChangedKey"}}
    ChangedKey:
      type: object
      description: It has a key, and exactly one of the other fields.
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
    MapID:
      type: number
      format: double
      description: Use the name instead. The id of a map that version 0.1.0 created can be too large to be read exactly.
    MapChange:
      type: object
      required: [name, map]
      properties:
        name: {$ref: "#/components/schemas/Name"}
        map: {$ref: "#/components/schemas/MapID"}
        primary: {type: string, description: The primary of a new map.}
        members: {type: array, items: {type: string}, description: The nodes with a copy of a new map.}
        serving: {type: boolean, description: A new map answers requests.}
        unconfirmed: {type: string, description: The primary of a deleted map. It may still answer clients.}
    MapStatus:
      type: object
      required: [name, map, epoch, version, primary, serving, size, failover]
      properties:
        name: {$ref: "#/components/schemas/Name"}
        map: {$ref: "#/components/schemas/MapID"}
        epoch: {type: integer, format: int64, description: It grows with each new primary.}
        version: {type: integer, format: int64, description: It grows with each change of the map's configuration.}
        primary: {type: string}
        serving: {type: boolean}
        hidden: {type: boolean, description: Its restore has not ended.}
        size: {$ref: "#/components/schemas/MapSize"}
        members: {type: array, nullable: true, items: {type: string}, description: The nodes with a copy.}
        in_sync: {type: array, nullable: true, items: {type: string}}
        leaving: {type: array, items: {type: string}, description: The nodes that are leaving the in-sync set.}
        spares: {type: array, nullable: true, items: {type: string}, description: They could replace a member.}
        failover: {$ref: "#/components/schemas/Failover"}
    MapSize:
      type: object
      required: [keys, bytes, writes]
      properties:
        keys: {type: integer, format: int64}
        bytes: {type: integer, format: int64, description: Of memory.}
        writes: {type: integer, format: int64, description: Since the map was created.}
    Failover:
      type: object
      description: What would happen if the primary failed now.
      required: [possible, candidate, reason, loss, crashed_ms, silent_ms]
      properties:
        possible: {type: boolean, description: "Beside a bucket, also if the primary's whole machine failed."}
        candidate: {type: string, description: "The node that would take over. Without `possible`, only from a process that fails."}
        reason: {type: string}
        loss: {type: string, description: Which writes would be lost.}
        crashed_ms: {type: integer, format: int64, description: The time to a promotion after a crash.}
        silent_ms: {type: integer, format: int64, description: "The same after a hang, a power cut or a broken cable."}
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
        retryable: {type: boolean, description: "The same request may succeed later, and is safe to repeat."}
        detail: {type: string, description: A sentence that says what is wrong.}
        key: {type: string, description: "With `outcome_unknown`: the `Idempotency-Key` for a repetition."}
    ErrorCode:
      type: string
      description: |
        The kind of an error. docs/http.md explains those that clients meet. A newer version may have more.

        | status | codes |
        |---|---|
        | 400 | `bad_request`, `future_revision`, `unsupported_version` |
        | 401 | `unauthenticated` |
        | 403 | `forbidden` |
        | 404 | `not_found`, `no_such_map`, `key_not_found` |
        | 405 | `bad_request` |
        | 409 | `stale_version`, `session_expired`, `lease_exists`, `would_lose_data`, `wrong_cluster`, `duplicate_node`, `registry_behind` |
        | 410 | `compacted`, `lease_not_found` |
        | 412 | `precondition_failed` |
        | 413 | `too_large` |
        | 422 | `not_updatable`, `id_reused` |
        | 500 | `internal` |
        | 503 | `no_primary`, `not_primary`, `fenced`, `no_leader`, `too_few_copies`, `overloaded`, `too_late` |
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
        - precondition_failed
        - registry_behind
        - session_expired
        - stale_version
        - too_few_copies
        - too_large
        - too_late
        - unauthenticated
        - unsupported_version
        - would_lose_data
        - wrong_cluster
