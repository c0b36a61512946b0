# The OpenAPI document of a node, without etcd's JSON gateway, which gateway.rs adds.
#
# x-access says who may call an operation while authentication is enabled: anyone, user, keys or root (see `info`).
# x-stream marks responses that are streams. The tests check both.

openapi: 3.1.0
info:
  title: Quorate node
  version: set by mod.rs
  description: |
    A node serves these routes on its client port (2379 by default), and so does the balancer in front of it. Any node accepts any
    request. Every `GET` also works as `HEAD`. Later releases may add fields to responses, and new values to string fields.

    ### Authentication

    While authentication is enabled, get a token from `POST /v3/auth/authenticate`, and send it as `Authorization: TOKEN`.
    A client certificate whose common name is a user also works. Each route names who may call it:

    | access | who |
    | --- | --- |
    | anyone | needs no token |
    | user | every user |
    | keys | users with permission for the affected keys |
    | root | users with the role `root` |

    ### Errors and their outcome

    Below `/v1`, an error is `{"error": NAME, "message": TEXT, "outcome": OUTCOME}`. If the outcome is `not executed`, nothing has
    changed, and the request can be sent again. If it is `unknown`, the write may have happened or may still happen, even after
    a later write, so a read cannot show that it has failed. A write is safe to repeat if its first attempt already had the same
    `If-Match` or `If-None-Match`.

    Below `/v3`, an error is etcd's `{"error": TEXT, "code": GRPC_CODE, "message": TEXT}`, which states no outcome. After a status of
    500 or more, treat the outcome of a write as unknown: a timeout has the same status 503 as a missing leader.

    Any route can reject a browser's request: with 403 `another_origin` unless `--cors` allows the page, and with 421 `unknown_host` unless
    the host name is the node's own or in `--host-whitelist`.

    ### Times

    Below `/v1`, you can select a revision by its time. Use a relative time (`10m`, `2d12h`), RFC 3339
    (`2026-03-01T14:30:00Z`), or Unix time (`@1772375400`). A time more than a minute ahead returns 400 `future_time`.
    If a clock was set back and several revisions match, the error is 400 `time_ambiguous`.
    If the revision is unknown, it is 410 `time_unknown`. Looking up a time needs a quorum, even for a serializable read.

    ### Limits

    A key and its value together are limited to `--max-request-bytes` (1.5 MiB by default). A request, including the upload of its body,
    times out after `--request-timeout` (5 s by default). Streams, and the wait for a lock or an election, have no timeout.

    ### etcd's JSON gateway

    The routes below `/v3` are etcd's gRPC methods. They also exist below `/v3beta`, and accept WebSockets. Keys and values are
    base64, 64-bit integers are strings, and fields that are zero or empty are omitted. Requests may also use numbers for integers
    and enums, and field names in camel case. Unknown fields are ignored, and an empty body means `{}`.
servers:
  - url: /
security:
  - {}
  - token: []
tags:
  - {name: Keys, description: "Each key has a path, and values are sent as raw bytes."}
  - {name: Cluster, description: "The state of the whole cluster. IDs are hexadecimal."}
  - {name: Probes, description: "The state of the node that responds."}
  - {name: etcd KV, description: "Ranges and transactions."}
  - {name: etcd Watch, description: "Changes as they happen."}
  - {name: etcd Lease, description: "Keys that expire."}
  - {name: etcd Lock, description: "Locks that are released when their lease expires."}
  - {name: etcd Election, description: "Leader elections for applications."}
  - {name: etcd Cluster, description: "Members. IDs are decimal."}
  - {name: etcd Maintenance, description: "Alarms, backups and checksums."}
  - {name: etcd Auth, description: "Users and roles."}

paths:
  /v1/kv/{key}:
    parameters:
      - name: key
        in: path
        required: true
        description: The rest of the path, percent-decoded. It can contain slashes and any bytes.
        schema: {type: string, minLength: 1}
        example: greeting
    get:
      operationId: getKey
      tags: [Keys]
      summary: Read a key
      x-access: keys
      parameters:
        - {$ref: "#/components/parameters/rev"}
        - {$ref: "#/components/parameters/consistency"}
        - {$ref: "#/components/parameters/Quorate-Consistency"}
        - {$ref: "#/components/parameters/watch"}
        - {$ref: "#/components/parameters/Last-Event-ID"}
        - name: decode
          in: query
          description: Return a Kubernetes object as text, with a line for each field. Other values are unchanged.
          allowEmptyValue: true
          schema: {type: boolean}
        - name: If-None-Match
          in: header
          description: ETags of values that the client already has.
          schema: {type: string}
      responses:
        "200":
          description: The value. With `watch`, the response is an event stream without these headers.
          headers:
            ETag: {$ref: "#/components/headers/ETag"}
            Quorate-Revision: {$ref: "#/components/headers/Quorate-Revision"}
            Quorate-Mod-Revision: {$ref: "#/components/headers/Quorate-Mod-Revision"}
            Quorate-Create-Revision: {description: The revision that created the key., required: true, schema: {type: integer}}
            Quorate-Version: {description: The number of writes since then., required: true, schema: {type: integer}}
            Quorate-Lease: {description: "The ID of its lease, if it has one.", schema: {type: integer}}
          content: {application/octet-stream: {}, text/event-stream: {}}
        "304": {description: The key's ETag matches `If-None-Match`.}
        "404": {$ref: "#/components/responses/KeyNotFound"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "410": {$ref: "#/components/responses/Compacted"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}
    put:
      operationId: putKey
      tags: [Keys]
      summary: Write a key
      x-access: keys
      parameters:
        - {$ref: "#/components/parameters/prev"}
        - {$ref: "#/components/parameters/If-Match"}
        - name: ttl
          in: query
          description: "Delete the key after this time, such as `30s` or `1h`. It gets a new lease, whose ID is in the header `Quorate-Lease`. The next write or deletion of the key ends that lease, unless it has other keys."
          schema: {type: string}
        - name: If-None-Match
          in: header
          description: Write only if the key does not exist. Cannot be combined with `If-Match`.
          schema: {type: string, enum: ["*"]}
      requestBody:
        description: The value, with any content type.
        content: {application/octet-stream: {schema: {type: string, format: binary}, example: hello}}
      responses:
        "200":
          description: The key was written.
          headers:
            ETag: {$ref: "#/components/headers/ETag"}
            Quorate-Revision: {$ref: "#/components/headers/Quorate-Revision"}
            Quorate-Mod-Revision: {$ref: "#/components/headers/Quorate-Mod-Revision"}
          content: {application/json: {schema: {$ref: "#/components/schemas/Written"}}}
        "201":
          description: The key was created, as required by `If-None-Match`.
          headers:
            ETag: {$ref: "#/components/headers/ETag"}
            Quorate-Revision: {$ref: "#/components/headers/Quorate-Revision"}
            Quorate-Mod-Revision: {$ref: "#/components/headers/Quorate-Mod-Revision"}
          content: {application/json: {schema: {$ref: "#/components/schemas/Written"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/BodyTimedOut"}
        "409": {$ref: "#/components/responses/QuotaExceeded"}
        "412": {$ref: "#/components/responses/PreconditionFailed"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        "507": {$ref: "#/components/responses/NoSpace"}
        default: {$ref: "#/components/responses/OtherProblem"}
    delete:
      operationId: deleteKey
      tags: [Keys]
      summary: Delete a key
      x-access: keys
      parameters:
        - {$ref: "#/components/parameters/prev"}
        - {$ref: "#/components/parameters/If-Match"}
      responses:
        "200":
          description: The key was deleted.
          headers:
            Quorate-Revision: {$ref: "#/components/headers/Quorate-Revision"}
          content: {application/json: {schema: {$ref: "#/components/schemas/Written"}}}
        "404": {$ref: "#/components/responses/KeyNotFound"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "412": {$ref: "#/components/responses/PreconditionFailed"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/kv:
    get:
      operationId: listKeys
      tags: [Keys]
      summary: List keys by prefix, in pages
      description: >-
        Also at `/v1/kv/`. The list is sorted by key, and all its pages show the same revision. A page ends early once its keys and
        values exceed 4 MiB.
      x-access: keys
      parameters:
        - name: prefix
          in: query
          description: Only keys that begin with these bytes.
          schema: {type: string}
          example: app/
        - name: limit
          in: query
          description: The number of keys on a page.
          schema: {type: integer, minimum: 1, maximum: 1000, default: 100}
        - name: cursor
          in: query
          description: The `cursor` of the previous page.
          schema: {type: string}
        - name: keys_only
          in: query
          description: Omit the values.
          allowEmptyValue: true
          schema: {type: boolean}
        - name: delimiter
          in: query
          description: >-
            List one level, like a directory: keys that contain the delimiter after the prefix are grouped in `prefixes`. This takes the
            same time however many keys there are below.
          schema: {type: string, minLength: 1}
        - {$ref: "#/components/parameters/rev"}
        - {$ref: "#/components/parameters/consistency"}
        - {$ref: "#/components/parameters/Quorate-Consistency"}
        - {$ref: "#/components/parameters/watch"}
        - {$ref: "#/components/parameters/Last-Event-ID"}
      responses:
        "200":
          description: A page of keys, or an event stream with `watch`.
          headers:
            Quorate-Revision: {$ref: "#/components/headers/Quorate-Revision"}
          content:
            application/json:
              schema:
                oneOf: [{$ref: "#/components/schemas/Page"}, {$ref: "#/components/schemas/Level"}]
            text/event-stream: {}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "410": {$ref: "#/components/responses/Compacted"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/history:
    get:
      operationId: getHistory
      tags: [Keys]
      summary: Show who changed keys, and when
      description: >-
        Lists the revisions that wrote any of the keys, newest first. A page has fewer than `limit` revisions if they could list
        more than 20,000 keys, and ends early once its values reach 4 MiB.
      x-access: keys
      parameters:
        - name: key
          in: query
          description: The key. Either this or `prefix` is required.
          schema: {type: string, minLength: 1}
          example: greeting
        - name: prefix
          in: query
          description: All keys that begin with these bytes.
          schema: {type: string}
        - name: exclude
          in: query
          description: Leave out the keys that begin with these bytes.
          schema: {type: string, minLength: 1}
        - name: since
          in: query
          description: Only this revision and later ones, or only those after this time.
          schema: {anyOf: [{type: integer, format: int64, minimum: 1}, {type: string}]}
        - name: until
          in: query
          description: Only up to this revision or time. To get the next page, pass the previous page's `next`.
          schema: {anyOf: [{type: integer, format: int64, minimum: 1}, {type: string}]}
        - name: limit
          in: query
          description: The number of revisions on a page.
          schema: {type: integer, minimum: 1, maximum: 1000, default: 100}
        - name: keys
          in: query
          description: The number of keys that each revision lists. The others are only counted.
          schema: {type: integer, minimum: 0, maximum: 20000, default: 100}
        - name: values
          in: query
          description: Add the values before and after each change.
          allowEmptyValue: true
          schema: {type: boolean}
        - {$ref: "#/components/parameters/consistency"}
        - {$ref: "#/components/parameters/Quorate-Consistency"}
      responses:
        "200":
          description: A page.
          content: {application/json: {schema: {$ref: "#/components/schemas/History"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "410": {$ref: "#/components/responses/TimeUnknown"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/revision:
    get:
      operationId: getRevision
      tags: [Keys]
      summary: Find the revision of a time, or the time of a revision
      description: The routes below `/v3` and gRPC accept only revisions. Use this route to convert a time.
      x-access: user
      parameters:
        - name: at
          in: query
          description: A time or a revision; by default, the current revision.
          schema: {anyOf: [{type: integer, format: int64, minimum: 1}, {type: string}]}
          example: 0s
      responses:
        "200":
          description: The revision that was current at that time.
          content: {application/json: {schema: {$ref: "#/components/schemas/Moment"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "410": {$ref: "#/components/responses/TimeUnknown"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/undo:
    post:
      operationId: undoRevision
      tags: [Keys]
      summary: Reverse one revision
      description: >-
        Restores the previous values of its keys in one new revision. Values whose lease has ended are not restored,
        except that a value written with a TTL can be restored for the length of that TTL.
      x-access: keys
      parameters:
        - name: revision
          in: query
          required: true
          description: "The revision. A time selects the revision that was current then."
          schema: {anyOf: [{type: integer, format: int64, minimum: 1}, {type: string}]}
          example: 2
        - name: force
          in: query
          description: Also overwrite keys that have changed since.
          allowEmptyValue: true
          schema: {type: boolean}
        - name: keep_later
          in: query
          description: Skip keys that have changed since.
          allowEmptyValue: true
          schema: {type: boolean}
        - name: resume
          in: query
          description: Ignore conflicts on keys that are already restored. `part_of` implies this.
          allowEmptyValue: true
          schema: {type: boolean}
        - name: all_parts
          in: query
          description: With `part_of`, undo all parts of the operation that wrote the revision, one per request.
          allowEmptyValue: true
          schema: {type: boolean}
        - {$ref: "#/components/parameters/dry_run"}
        - {$ref: "#/components/parameters/previewed"}
        - {$ref: "#/components/parameters/keys"}
        - {$ref: "#/components/parameters/part_of"}
        - {$ref: "#/components/parameters/from"}
        - {$ref: "#/components/parameters/part_bytes"}
      responses:
        "200":
          description: What has changed, or would change.
          content: {application/json: {schema: {$ref: "#/components/schemas/Report"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Changed"}
        "410": {$ref: "#/components/responses/HistoryCompacted"}
        "413": {$ref: "#/components/responses/TooManyChanges"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        "507": {$ref: "#/components/responses/NoSpace"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/revert:
    post:
      operationId: revertKeys
      tags: [Keys]
      summary: Restore keys to an earlier revision or time
      description: >-
        Writes one new revision. Keys that did not exist then are deleted, and so are keys whose former lease has ended.
        A key that has a lease now is never deleted.
        A value written with a TTL can be restored for the length of that TTL after it was overwritten or deleted.
      x-access: keys
      parameters:
        - name: key
          in: query
          description: The key. Either this or `prefix` is required.
          schema: {type: string, minLength: 1}
          example: greeting
        - name: prefix
          in: query
          description: All keys that begin with these bytes. An empty prefix needs `dry_run`, `previewed` or `part_of`.
          schema: {type: string}
        - {$ref: "#/components/parameters/glob"}
        - name: to
          in: query
          required: true
          description: The revision or time to restore. A time before the first write is rejected, because the revert would only delete keys.
          schema: {anyOf: [{type: integer, format: int64, minimum: 1}, {type: string}]}
          example: 2
        - {$ref: "#/components/parameters/dry_run"}
        - {$ref: "#/components/parameters/previewed"}
        - {$ref: "#/components/parameters/keys"}
        - {$ref: "#/components/parameters/part_of"}
        - {$ref: "#/components/parameters/from"}
        - {$ref: "#/components/parameters/part_bytes"}
      responses:
        "200":
          description: What has changed, or would change.
          content: {application/json: {schema: {$ref: "#/components/schemas/Report"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Changed"}
        "410": {$ref: "#/components/responses/HistoryCompacted"}
        "413": {$ref: "#/components/responses/TooManyChanges"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        "507": {$ref: "#/components/responses/NoSpace"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/import:
    post:
      operationId: importKeys
      tags: [Keys]
      summary: Write many keys in one revision
      description: >-
        Unchanged values are not rewritten, and keys keep their leases.
      x-access: keys
      parameters:
        - name: prune
          in: query
          description: Also delete the other keys that begin with the `prefix` of the body, unless they have a lease. An empty prefix needs `dry_run`, `previewed` or `part_of`.
          allowEmptyValue: true
          schema: {type: boolean}
        - name: exact
          in: query
          description: With `prune`, treat `prefix` as a single key.
          allowEmptyValue: true
          schema: {type: boolean}
        - {$ref: "#/components/parameters/glob"}
        - name: restore
          in: query
          description: Replace the keys' leases with the body's `leases`. A key whose lease has ended counts as missing from the body.
          allowEmptyValue: true
          schema: {type: boolean}
        - name: before
          in: query
          description: With `part_of`, the part ends before this key, where the body of the next one begins.
          schema: {type: string}
        - {$ref: "#/components/parameters/dry_run"}
        - {$ref: "#/components/parameters/previewed"}
        - {$ref: "#/components/parameters/keys"}
        - {$ref: "#/components/parameters/part_of"}
        - {$ref: "#/components/parameters/from"}
        - {$ref: "#/components/parameters/part_bytes"}
      requestBody:
        required: true
        description: The output of `quorate export`.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Dump"}
            example: {keys: [{key: greeting, value: hello}]}
      responses:
        "200":
          description: What has changed, or would change.
          content: {application/json: {schema: {$ref: "#/components/schemas/Report"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Changed"}
        "410": {$ref: "#/components/responses/HistoryCompacted"}
        "413": {$ref: "#/components/responses/TooManyChanges"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        "507": {$ref: "#/components/responses/NoSpace"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/quotas:
    get:
      operationId: listQuotas
      tags: [Keys]
      summary: List prefix quotas and their usage
      description: A user sees a quota only if it can read the whole prefix. The read is linearizable.
      x-access: user
      responses:
        "200":
          description: The quotas, ordered by prefix.
          content: {application/json: {schema: {$ref: "#/components/schemas/QuotaList"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}
    put:
      operationId: setQuota
      tags: [Keys]
      summary: Add a prefix quota, or change its limits
      description: >-
        A write that would exceed a limit fails with `prefix_quota_exceeded`. Deletions always work, and lowering a limit deletes nothing.
      x-access: root
      parameters:
        - name: prefix
          in: query
          required: true
          description: The prefix, as 1 to 256 bytes of UTF-8.
          schema: {type: string, minLength: 1, maxLength: 256}
          example: jobs/
      requestBody:
        required: true
        description: At least one limit, in at most 1 KiB. A limit that is omitted stays as it is, and one that is null is removed.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/QuotaLimits"}
            example: {bytes_max: 104857600, keys_max: 50000}
      responses:
        "200":
          description: The quota and its usage, which may already exceed it.
          content: {application/json: {schema: {$ref: "#/components/schemas/QuotaEntry"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/BodyTimedOut"}
        "409": {$ref: "#/components/responses/QuotaConflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}
    delete:
      operationId: removeQuota
      tags: [Keys]
      summary: Remove a prefix quota
      x-access: root
      parameters:
        - name: prefix
          in: query
          required: true
          description: The prefix, as 1 to 256 bytes of UTF-8.
          schema: {type: string, minLength: 1, maxLength: 256}
          example: jobs/
      responses:
        "200":
          description: The quota is removed, and its keys remain.
          content: {application/json: {schema: {$ref: "#/components/schemas/RemovedQuota"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/QuotaConflict"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/leases/prune:
    post:
      operationId: pruneLeases
      tags: [Keys]
      summary: Preview or revoke one page of unused leases
      description: >-
        Without `revoke`, the request is a preview of up to 1,024 leases. To revoke them, send the preview's `ids` as `revoke`, and its `revision`
        as `previewed`. A lease is kept if it has been renewed within `idle_ms`, or if one of its keys has been written since the preview.
        Set `idle_for_half_ttl` in both requests, or they select leases that healthy clients hold.
      x-access: root
      requestBody:
        required: true
        description: The selection, in at most 64 KiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/PruneRequest"}
            example: {idle_ms: 30000, idle_for_half_ttl: true, granted_by: jobs}
      responses:
        "200":
          description: The leases that were selected or revoked.
          content: {application/json: {schema: {$ref: "#/components/schemas/PruneReport"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/BodyTimedOut"}
        "409": {$ref: "#/components/responses/NotUpgraded"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster:
    get:
      operationId: getCluster
      tags: [Cluster]
      summary: Show the members, their health, and what needs attention
      description: Also works without a leader.
      x-access: user
      responses:
        "200":
          description: The cluster as this node sees it.
          content: {application/json: {schema: {$ref: "#/components/schemas/ClusterState"}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "503": {$ref: "#/components/responses/Unavailable"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/events:
    get:
      operationId: followCluster
      tags: [Cluster]
      summary: Follow the state of the cluster
      x-access: user
      x-stream: true
      responses:
        "200":
          description: >-
            Server-sent events, once a second and whenever the leader or the members change. The data of each is the JSON of
            `GET /v1/cluster`.
          content: {text/event-stream: {}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "503": {$ref: "#/components/responses/Unavailable"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/autopilot:
    get:
      operationId: getAutopilot
      tags: [Cluster]
      summary: Show planned and completed membership changes
      x-access: user
      responses:
        "200":
          description: The leader's report.
          content: {application/json: {schema: {$ref: "#/components/schemas/Autopilot"}}}
        "502":
          description: "`leader_does_not_tell`: the leader did not return a report."
          content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "503": {$ref: "#/components/responses/Unavailable"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/evidence:
    get:
      operationId: getEvidence
      tags: [Cluster]
      summary: Show the evidence for the findings
      description: Returns each member's observations of its links, disks and host. They contain no keys, values or secrets.
      x-access: user
      responses:
        "200":
          description: The evidence of the members that have responded.
          content: {application/json: {schema: {$ref: "#/components/schemas/Evidence"}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "503": {$ref: "#/components/responses/Unavailable"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/load:
    get:
      operationId: getLoad
      tags: [Cluster]
      summary: Show the request rates of the last hour
      description: Rates are summed over the members that respond. A restart clears a member's figures.
      x-access: user
      responses:
        "200":
          description: Periods of 30 s, oldest first.
          content: {application/json: {schema: {type: array, items: {$ref: "#/components/schemas/LoadPeriod"}}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "503": {$ref: "#/components/responses/Unavailable"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/revisions:
    get:
      operationId: getRevisionAges
      tags: [Cluster]
      summary: Show how old revisions are
      description: A key was written after the last item with a lower revision than its own, and before the next one.
      x-access: user
      responses:
        "200":
          description: Samples since the start of this node, oldest first.
          content: {application/json: {schema: {type: array, items: {$ref: "#/components/schemas/Age"}}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "503": {$ref: "#/components/responses/Unavailable"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/usage:
    get:
      operationId: getUsage
      tags: [Cluster]
      summary: Show the busiest clients and prefixes, and who uses space, watches and leases
      description: Members collect these statistics only on demand, so the first response can take a few seconds.
      x-access: root
      responses:
        "200":
          description: Up to ten of each.
          content: {application/json: {schema: {$ref: "#/components/schemas/Usage"}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/leader/{id}:
    post:
      operationId: transferLeadership
      tags: [Cluster]
      summary: Make a member the leader
      x-access: root
      parameters:
        - name: id
          in: path
          required: true
          description: The ID of the member, in hexadecimal.
          schema: {type: string}
          example: 8e9e05c52164694d
      responses:
        "204": {description: The member is the leader.}
        "409":
          description: "`not_transferred`: the member is not the leader yet. Only a voter that has caught up can take over."
          content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/priority/{id}/{priority}:
    post:
      operationId: setLeaderPriority
      tags: [Cluster]
      summary: Change a member's leader priority
      description: Overrides `--leader-priority` until the member restarts.
      x-access: root
      parameters:
        - name: id
          in: path
          required: true
          description: The ID of the member, in hexadecimal.
          schema: {type: string}
          example: 8e9e05c52164694d
        - name: priority
          in: path
          required: true
          description: The healthy voter with the highest priority leads. A voter with priority 0 leads only until another can take over.
          schema: {type: integer, minimum: 0, maximum: 255}
          example: 2
      responses:
        "204": {description: The priority was changed.}
        "404":
          description: "`no_such_member`: there is no member with this ID."
          content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
        "409":
          description: "`no_priorities`: the member runs a release without priorities."
          content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/trace:
    post:
      operationId: traceWrite
      tags: [Cluster]
      summary: Time the stages of one write on all members
      description: Writes a new key below `quorate/trace/`, and deletes it again.
      x-access: keys
      responses:
        "200":
          description: The stages.
          content: {application/json: {schema: {$ref: "#/components/schemas/Trace"}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        "507": {$ref: "#/components/responses/NoSpace"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/changes:
    get:
      operationId: getChanges
      tags: [Cluster]
      summary: Read the changes after a position; only for standbys
      description: Waits up to 250 ms for a new revision, and returns about 4 MiB of keys and values at most.
      x-access: root
      parameters:
        - name: revision
          in: query
          required: true
          description: The last revision that the caller has.
          schema: {type: integer, format: int64}
        - name: index
          in: query
          required: true
          description: The position of leases, users and roles from the previous response. Pass 0 to get all of them.
          schema: {type: integer, minimum: 0}
      responses:
        "200":
          description: The changes, in the internal format of the node's release; nothing if some of them are compacted.
          content: {application/octet-stream: {schema: {type: string, format: binary}}}
        "409":
          description: "`no_changes`: the cluster is a standby that is still copying a full backup, or its store cannot be read."
          content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /v1/cluster/standby:
    get:
      operationId: getStandby
      tags: [Cluster]
      summary: Show a standby's replication progress
      x-access: root
      responses:
        "200":
          description: The standby's state.
          content: {application/json: {schema: {$ref: "#/components/schemas/Standby"}}}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        default: {$ref: "#/components/responses/OtherProblem"}
    post:
      operationId: changeStandby
      tags: [Cluster]
      summary: Change a standby; only for `quorate migrate`, `quorate standby` and standbys
      x-access: root
      requestBody:
        description: A change of up to 31 MiB, in the internal format of the node's release.
        required: true
        content: {application/octet-stream: {schema: {type: string, format: binary}}}
      responses:
        "200":
          description: The standby's state after the change.
          content: {application/json: {schema: {$ref: "#/components/schemas/Standby"}}}
        "409":
          description: "`not_standby`, `not_empty`, `other_revision`, `other_cutover`: the change conflicts with the cluster's state. `not_upgraded`: a member runs an older release."
          content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthorized"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/BodyTimedOut"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/TimedOut"}
        "507": {$ref: "#/components/responses/NoSpace"}
        default: {$ref: "#/components/responses/OtherProblem"}

  /health:
    get:
      operationId: getHealth
      tags: [Probes]
      summary: Check that a read succeeds, as in etcd
      x-access: anyone
      security: []
      parameters:
        - name: serializable
          in: query
          description: With `true`, a local read is enough, and no leader is needed.
          schema: {type: string}
        - name: exclude
          in: query
          description: "Alarms to ignore: `NOSPACE`, `CORRUPT`."
          schema: {type: array, items: {type: string}}
      responses:
        "200":
          description: The node is healthy.
          content: {application/json: {schema: {$ref: "#/components/schemas/Health"}}}
        "503":
          description: There is no leader, an alarm is raised, the read failed, or the node is starting.
          content:
            application/json:
              schema:
                oneOf: [{$ref: "#/components/schemas/Health"}, {$ref: "#/components/schemas/Problem"}]

  /livez:
    get:
      operationId: getLiveness
      tags: [Probes]
      summary: Check that the process is alive
      x-access: anyone
      security: []
      parameters: [{$ref: "#/components/parameters/verbose"}, {$ref: "#/components/parameters/exclude"}]
      responses:
        "200": {$ref: "#/components/responses/ChecksPassed"}
        "404": {$ref: "#/components/responses/NoSuchCheck"}
        "503": {$ref: "#/components/responses/ChecksFailed"}

  /livez/{check}:
    get:
      operationId: getLivenessCheck
      tags: [Probes]
      summary: Run one check of `/livez`
      x-access: anyone
      security: []
      parameters: [{$ref: "#/components/parameters/check"}, {$ref: "#/components/parameters/verbose"}]
      responses:
        "200": {$ref: "#/components/responses/ChecksPassed"}
        "400": {$ref: "#/components/responses/CheckNotText"}
        "404": {$ref: "#/components/responses/NoSuchCheck"}
        "503": {$ref: "#/components/responses/ChecksFailed"}

  /readyz:
    get:
      operationId: getReadiness
      tags: [Probes]
      summary: Check that requests can be served
      x-access: anyone
      security: []
      parameters: [{$ref: "#/components/parameters/verbose"}, {$ref: "#/components/parameters/exclude"}]
      responses:
        "200": {$ref: "#/components/responses/ChecksPassed"}
        "404": {$ref: "#/components/responses/NoSuchCheck"}
        "503": {$ref: "#/components/responses/ChecksFailed"}

  /readyz/{check}:
    get:
      operationId: getReadinessCheck
      tags: [Probes]
      summary: Run one check of `/readyz`
      x-access: anyone
      security: []
      parameters: [{$ref: "#/components/parameters/check"}, {$ref: "#/components/parameters/verbose"}]
      responses:
        "200": {$ref: "#/components/responses/ChecksPassed"}
        "400": {$ref: "#/components/responses/CheckNotText"}
        "404": {$ref: "#/components/responses/NoSuchCheck"}
        "503": {$ref: "#/components/responses/ChecksFailed"}

  /version:
    get:
      operationId: getVersion
      tags: [Probes]
      summary: Show the versions of Quorate and of its etcd API
      x-access: anyone
      security: []
      responses:
        "200":
          description: The versions.
          content: {application/json: {schema: {$ref: "#/components/schemas/Version"}}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /metrics:
    get:
      operationId: getMetrics
      tags: [Probes]
      summary: Get Prometheus metrics
      x-access: anyone
      security: []
      responses:
        "200":
          description: The metrics in Prometheus' text format.
          content: {text/plain: {}}
        "503": {$ref: "#/components/responses/Unavailable"}

  /openapi.json:
    get:
      operationId: getOpenApi
      tags: [Probes]
      summary: Get the OpenAPI document
      x-access: anyone
      security: []
      responses:
        "200":
          description: The document.
          content: {application/json: {}}
        "503": {$ref: "#/components/responses/Unavailable"}

components:
  securitySchemes:
    token:
      type: apiKey
      in: header
      name: Authorization
      description: The token from `POST /v3/auth/authenticate`. Only needed while authentication is enabled.

  parameters:
    watch:
      name: watch
      in: query
      description: >-
        Follow the changes as server-sent events, from `rev` or from now on. The data of each is an `Item` with a `type` of `put` or
        `delete`. Of the other parameters, only `prefix`, `consistency` and `prev` apply. `prev` adds the previous `Item`.
      allowEmptyValue: true
      schema: {type: boolean}
    Last-Event-ID:
      name: Last-Event-ID
      in: header
      description: With `watch`, continue after the event with this ID.
      schema: {type: string}
    dry_run:
      name: dry_run
      in: query
      description: Only report what would change.
      allowEmptyValue: true
      schema: {type: boolean}
    previewed:
      name: previewed
      in: query
      description: The `revision` of a dry run. The request fails if a key to be written has changed since then.
      schema: {type: integer, format: int64, minimum: 1}
    keys:
      name: keys
      in: query
      description: The number of keys that the report lists, besides those with a later change. It never lists more than 100.
      schema: {type: integer, minimum: 0, maximum: 20000, default: 100}
    glob:
      name: glob
      in: query
      description: In the key or prefix, `*` matches any bytes, including slashes.
      allowEmptyValue: true
      schema: {type: boolean}
    part_of:
      name: part_of
      in: query
      description: >-
        Apply one part of a large change. The response's `next` is where the next part begins. With every part, pass the
        revision that was current before the first part. A part can be retried after any error.
      schema: {type: integer, format: int64, minimum: 1}
    from:
      name: from
      in: query
      description: With `part_of`, the `next` of the previous part.
      schema: {type: string}
    part_bytes:
      name: part_bytes
      in: query
      description: With `part_of`, the approximate size of a part's old and new values, in bytes.
      schema: {type: integer, minimum: 1, maximum: 8388608, default: 131072}
    rev:
      name: rev
      in: query
      description: Read at this revision or time instead of now. A watch begins with this revision, or after this time.
      schema: {anyOf: [{type: integer, format: int64, minimum: 1}, {type: string}]}
    consistency:
      name: consistency
      in: query
      description: A serializable read uses this node's copy, which needs no quorum but can be stale.
      schema: {type: string, enum: [linearizable, serializable], default: linearizable}
    Quorate-Consistency:
      name: Quorate-Consistency
      in: header
      description: Takes the same values as `consistency`, and is ignored if that is given.
      schema: {type: string}
    prev:
      name: prev
      in: query
      description: Return the previous value. `?prev` alone means true.
      allowEmptyValue: true
      schema: {type: boolean}
    If-Match:
      name: If-Match
      in: header
      description: Only if the key has this ETag, such as `"7"` with the quotes. With `*`, only if it exists.
      schema: {type: string, pattern: '^(\*|"[0-9]+")$'}
    check:
      name: check
      in: path
      required: true
      description: The name of a check, as `?verbose` lists them.
      schema: {type: string}
      example: serializable_read
    verbose:
      name: verbose
      in: query
      description: With `true` or no value, list the checks even if all have passed.
      schema: {type: string}
    exclude:
      name: exclude
      in: query
      description: Checks to skip.
      schema: {type: array, items: {type: string}}

  headers:
    ETag:
      description: The revision of the key's last write, in quotes.
      required: true
      schema: {type: string, pattern: '^"[0-9]+"$'}
    Quorate-Revision:
      description: The current revision of the store.
      required: true
      schema: {type: integer}
    Quorate-Mod-Revision:
      description: The revision of the key's last write.
      required: true
      schema: {type: integer}
    Retry-After:
      description: Seconds to wait before the next attempt.
      schema: {type: integer}

  responses:
    BadRequest:
      description: The request is invalid, and `message` says why. Unknown and repeated query parameters are errors in the routes for keys.
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    Unauthorized:
      description: "`user_empty`, `invalid_auth_token`, `old_auth_revision`: the token is missing or no longer valid. Log in again."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    Forbidden:
      description: "`permission_denied`: the user lacks permission."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    KeyNotFound:
      description: "`key_not_found`: there is no such key."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    BodyTimedOut:
      description: "`body_timed_out`: the body did not arrive in time."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    Compacted:
      description: "`compacted`: the revision no longer exists; start a list again from its first page. `time_unknown`: the revision of that time is not known. `future_event_id`: this store has not reached that event."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    Changed:
      description: "`changed`: the message names a key that has changed since. `not_upgraded`: a member may run an older release. `prefix_quota_exceeded`: the message names the prefix and its limit."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    HistoryCompacted:
      description: "`history_compacted`: the message names the oldest revision left, or the one that was skipped. `time_unknown`: the revision of that time is not known."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    TimeUnknown:
      description: "`time_unknown`: the revision of that time is compacted, or has no recorded time. The message names the oldest known time."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    TooManyChanges:
      description: "`too_many_changes`, or a single key and value are too large."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    PreconditionFailed:
      description: "`precondition_failed`: the condition does not hold. The response includes the key's `mod_revision`."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    TooLarge:
      description: "`request_too_large`: the request exceeds the limit."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    TooManyRequests:
      description: "`too_many_requests`: too many requests are waiting. Try again."
      headers: {Retry-After: {$ref: "#/components/headers/Retry-After"}}
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    Unavailable:
      description: "`no_leader`, `starting`, `catching_up`, `stopped` and others: not executed. Try again, or try another node."
      headers: {Retry-After: {$ref: "#/components/headers/Retry-After"}}
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    TimedOut:
      description: "`timed_out`, `leader_lost`, `connection_lost`: the outcome of a write is unknown."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    QuotaExceeded:
      description: "`prefix_quota_exceeded`: the message names the prefix and its limit."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    QuotaConflict:
      description: "`nested_quota`, `too_many_quotas`, `quota_not_found`. `not_upgraded`: a member may run an older release."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    NotUpgraded:
      description: "`not_upgraded`: a member may run an older release."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    NoSpace:
      description: "`no_space`: the disk or the quota is full."
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    OtherProblem:
      description: Another error, such as 500 if the store is damaged. See its `outcome`.
      content: {application/json: {schema: {$ref: "#/components/schemas/Problem"}}}
    ChecksPassed:
      description: "`ok`."
      content: {text/plain: {}}
    ChecksFailed:
      description: "A line for each check: `[+]NAME ok` or `[-]NAME failed: REASON`. While the node starts, it can be JSON instead."
      content:
        text/plain: {}
        application/json: {schema: {$ref: "#/components/schemas/Problem"}}
    NoSuchCheck:
      description: There is no such check, or all are excluded.
      content: {text/plain: {}}
    CheckNotText:
      description: The name is not UTF-8.
      content: {text/plain: {}}
    GatewayRefusal:
      description: >-
        The request was rejected. The status follows from the gRPC code: 400 (invalid, not possible now, or no token), 401 (invalid
        token), 403 (no permission), 404 (not found), 408 (incomplete body), 429 (too large, too many, or no space).
      content: {application/json: {schema: {$ref: "#/components/schemas/GatewayError"}}}
    GatewayFailure:
      description: >-
        503 without a leader and after a timeout; the outcome of a write may be unknown. As in etcd, locks and elections also report
        rejections with 500.
      content: {application/json: {schema: {$ref: "#/components/schemas/GatewayError"}}}

  schemas:
    Problem:
      description: An error.
      type: object
      required: [error, message, outcome]
      properties:
        error: {type: string, description: A machine-readable code.}
        message: {type: string, description: A human-readable explanation.}
        outcome: {type: string, enum: [not executed, unknown], description: Whether the request may have been executed.}
        mod_revision: {type: [integer, "null"], format: int64, description: "Only with 412; null if there is no such key."}
      examples:
        - {error: key_not_found, message: there is no such key, outcome: not executed}

    GatewayError:
      description: An error of the gateway.
      type: object
      required: [error, message]
      properties:
        error: {type: string, description: "The same as `message`."}
        message: {type: string, description: "etcd's text for the error."}
        code: {type: integer, format: int64, description: "The gRPC code."}

    StreamError:
      description: An error after a stream has begun.
      type: object
      required: [grpc_code, http_code, http_status, message]
      properties:
        grpc_code: {type: integer, format: int64}
        http_code: {type: integer, format: int64}
        http_status: {type: string}
        message: {type: string}

    QuotaLimits:
      description: The limits of a prefix.
      type: object
      additionalProperties: false
      properties:
        bytes_max: {type: [integer, "null"], minimum: 0, description: "The maximum size, including history."}
        keys_max: {type: [integer, "null"], minimum: 0, description: The maximum number of keys.}

    QuotaEntry:
      description: A prefix quota and its usage.
      type: object
      required: [prefix, bytes, keys, bytes_max, keys_max, rejected_writes]
      properties:
        prefix: {type: string}
        bytes: {type: integer, format: int64, description: "Each write counts its key, its value and 120 bytes until it is compacted."}
        keys: {type: integer, format: int64}
        bytes_max: {type: [integer, "null"], description: Null if there is no limit.}
        keys_max: {type: [integer, "null"], description: Null if there is no limit.}
        rejected_writes: {type: integer, format: int64, description: "In the whole cluster, since this node loaded its state."}

    QuotaList:
      description: Prefix quotas.
      type: object
      required: [quotas, enforced]
      properties:
        quotas: {type: array, items: {$ref: "#/components/schemas/QuotaEntry"}}
        enforced: {type: boolean, description: False while a member does not support quotas.}

    RemovedQuota:
      description: A quota that was removed.
      type: object
      required: [prefix]
      properties:
        prefix: {type: string}

    PruneRequest:
      description: A selection of leases.
      type: object
      additionalProperties: false
      properties:
        idle_ms: {type: integer, minimum: 0, description: Keep leases that were granted or renewed within this time.}
        idle_for_half_ttl: {type: boolean, description: "Also keep leases whose renewal is not overdue. Clients renew within half of the TTL, and a renewal is overdue after two thirds."}
        with_keys: {type: boolean, description: "Include leases that have keys, and delete those keys."}
        granted_by: {type: [string, "null"], description: Preview only the leases of this user or address.}
        ttl_s: {type: [integer, "null"], format: int64, description: Preview only the leases with this TTL in seconds.}
        from: {type: [integer, "null"], format: int64, description: The `next` of the previous preview.}
        revoke: {type: [array, "null"], maxItems: 1024, items: {type: integer, format: int64}, description: The leases to revoke.}
        previewed: {type: integer, format: int64, description: The `revision` of their preview.}

    PruneReport:
      description: One page of leases. The fields after `revision` describe only previews.
      type: object
      required: [ids, revision, keys, granted_by, recent, unattributed]
      properties:
        ids: {type: array, items: {type: integer, format: int64}}
        revision: {type: integer, format: int64}
        keys: {type: integer, format: int64, description: The number of their keys.}
        granted_by: {type: object, additionalProperties: {type: integer}, description: The number of leases by the client that granted them.}
        recent: {type: integer, format: int64, description: Leases that are kept because they were granted or renewed recently.}
        unattributed: {type: integer, format: int64, description: Leases that are kept because this member does not know who granted them.}
        not_overdue: {type: integer, format: int64, description: "Selected leases whose renewal is not overdue, so that a healthy client may hold them."}
        by_ttl: {type: object, additionalProperties: {type: integer}, description: The number of selected leases by their TTL in seconds.}
        recent_by_ttl: {type: object, additionalProperties: {type: integer}, description: The number of `recent` leases by their TTL in seconds.}
        keys_by_prefix: {type: object, additionalProperties: {type: integer}, description: "The number of keys by their first path segment, for up to 1,024 keys of each lease."}
        next: {type: integer, format: int64, description: "Where the next page begins, if there is one."}

    Written:
      description: The result of a write.
      type: object
      required: [revision]
      properties:
        revision: {type: integer, format: int64, description: "The revision of the write."}
        deleted: {type: integer, format: int64, description: "1 after a deletion."}
        prev:
          anyOf: [{$ref: "#/components/schemas/Item"}, {type: "null"}]
          description: "Only with `?prev`; null if the key was new."

    Item:
      description: A key with its value.
      type: object
      required: [create_revision, mod_revision, version]
      properties:
        key: {type: string}
        key_base64: {type: string, format: byte, description: "Instead of `key`, if that is not UTF-8."}
        value: {type: string}
        value_base64: {type: string, format: byte, description: "Instead of `value`, if that is not UTF-8."}
        create_revision: {type: integer, format: int64, description: "The revision that created the key."}
        mod_revision: {type: integer, format: int64, description: "The revision of its last write."}
        version: {type: integer, format: int64, description: "The number of writes since it was created."}
        lease: {type: integer, format: int64, description: "The ID of its lease."}

    Dump:
      description: Keys with their values.
      type: object
      required: [keys]
      properties:
        prefix: {description: "The prefix of all keys, as text or `Base64`.", anyOf: [{type: [string, "null"]}, {$ref: "#/components/schemas/Base64"}]}
        revision: {type: [integer, "null"], format: int64, description: "The revision that was exported. It is ignored."}
        keys: {type: array, items: {$ref: "#/components/schemas/Entry"}}
        leases: {type: array, items: {$ref: "#/components/schemas/Leased"}, description: "Only with `restore`."}

    Leased:
      description: The original lease of an imported key.
      type: object
      required: [key, lease]
      properties:
        key: {anyOf: [{type: string}, {$ref: "#/components/schemas/Base64"}]}
        lease: {type: integer, format: int64, description: "Its ID."}

    Entry:
      description: A key with its value, each as text or `Base64`.
      type: object
      required: [key, value]
      properties:
        key: {anyOf: [{type: string}, {$ref: "#/components/schemas/Base64"}]}
        value: {anyOf: [{type: string}, {$ref: "#/components/schemas/Base64"}]}

    Base64:
      description: Bytes that are not text.
      type: object
      required: [base64]
      properties:
        base64: {type: string, format: byte}

    Report:
      description: What an undo, revert or import has changed, or would change.
      type: object
      required: [revision, applied, created, updated, deleted, left_out, changes]
      properties:
        revision: {type: integer, format: int64, description: "The new revision or, if nothing was written, the revision that was read."}
        applied: {type: boolean, description: "False for a dry run, and if nothing changes."}
        created: {type: integer, format: int64, description: "The number of keys that are created."}
        updated: {type: integer, format: int64, description: "The number of keys that get another value or lease."}
        deleted: {type: integer, format: int64, description: "The number of keys that are deleted."}
        left_out: {type: integer, format: int64, description: "The number of keys whose lease has ended."}
        kept_leased: {type: integer, format: int64, description: "The number of keys that are not deleted, because they have a lease."}
        kept: {type: integer, format: int64, description: "The number of keys that keep a later change."}
        overwritten: {type: integer, format: int64, description: "The number of keys whose later change is overwritten."}
        bytes: {type: integer, format: int64, description: "The size of the keys and values that are written."}
        changes: {type: array, items: {$ref: "#/components/schemas/Change"}, description: "Up to 100 affected keys. Keys with a later change come first. If not all keys fit, new keys are omitted first."}
        next: {description: "`from` for the next part, if there is one.", anyOf: [{type: string}, {$ref: "#/components/schemas/Base64"}]}
        found_no_keys: {type: boolean, description: "Whether no key matches, then or now."}
        leaves_other_parts: {type: boolean, description: "Whether the revision to undo is one of several parts."}

    Change:
      description: What happens to a key. The key and its values are text or `Base64`.
      type: object
      required: [action, key]
      properties:
        action: {type: string, enum: [create, update, delete, leave_out, keep]}
        key: {anyOf: [{type: string}, {$ref: "#/components/schemas/Base64"}]}
        before: {anyOf: [{type: string}, {$ref: "#/components/schemas/Base64"}]}
        after: {anyOf: [{type: string}, {$ref: "#/components/schemas/Base64"}]}
        cut: {type: boolean, description: "Whether the key or a value is truncated to 2 KiB. History values are truncated to 64 KiB, or emptied if the page is full."}
        later: {type: integer, format: int64, description: "The revision of a change to the key since the revision to undo."}
        diff: {type: string, description: "A human-readable diff of the complete values. Omitted if both are texts of up to 2 KiB. Reports include it only for updates and Kubernetes objects."}
        object: {type: string, description: "Kind, namespace, name and labels, if the value is a Kubernetes object."}

    History:
      description: A page of the history of some keys.
      type: object
      required: [revision, compacted, revisions]
      properties:
        revision: {type: integer, format: int64, description: "The current revision."}
        compacted:
          type: integer
          format: int64
          description: "The revision of the last compaction, or 0. Below it, only the last write of each key that existed then is left."
        revisions: {type: array, items: {$ref: "#/components/schemas/Revision"}, description: "Newest first."}
        next: {type: integer, format: int64, description: "`until` for the next page, if there is one."}

    Revision:
      description: One revision's changes to the requested keys.
      type: object
      required: [revision, time, unix_ms, author, created, updated, deleted, changes]
      properties:
        revision: {type: integer, format: int64, description: "Its number."}
        time: {type: [string, "null"], description: "By the leader's clock, in RFC 3339; null if it is not known."}
        unix_ms: {type: [integer, "null"], format: int64, description: "Unix time in milliseconds."}
        author: {$ref: "#/components/schemas/Author"}
        rewrite: {$ref: "#/components/schemas/Mark"}
        created: {type: integer, format: int64, description: "The number of keys that it created."}
        updated: {type: integer, format: int64, description: "The number of existing keys that it wrote."}
        deleted: {type: integer, format: int64, description: "The number of keys that it deleted."}
        changes:
          type: array
          items: {$ref: "#/components/schemas/Change"}
          description: "The first affected keys. With `values`, they include `before` and `after`, unless compacted."

    Mark:
      description: The undo, revert or import that wrote a revision.
      type: object
      required: [action]
      properties:
        action: {type: string, description: "`undo`, `revert` or `import`."}
        revision: {type: integer, format: int64, description: "The revision that was undone, or reverted to."}
        part_of: {type: integer, format: int64, description: "Identifies an operation that spans several revisions."}

    Author:
      description: Who wrote a revision.
      type: object
      required: [kind]
      properties:
        kind: {type: string, description: "`client`, `lease` if one has expired, `node` for the cluster itself, or `unknown`."}
        user: {type: string, description: "The user, if the client has authenticated."}
        address: {type: string, description: "The IP address of the client. Only callers with the root role get it."}
        through:
          type: string
          description: "The proxy that named `address` in `X-Forwarded-For`. Any client can send that header, so only this address is certain."
        lease: {type: string, description: "The ID of the lease, in hexadecimal."}

    Moment:
      description: A revision with its time.
      type: object
      required: [revision, time]
      properties:
        revision: {type: integer, format: int64, description: "Its number."}
        time: {type: [string, "null"], description: "When it was written, in RFC 3339; null if that is not known."}

    Page:
      description: A page of a list.
      type: object
      required: [revision, items, more, remaining]
      properties:
        revision: {type: integer, format: int64, description: "The revision that the list shows."}
        items: {type: array, items: {$ref: "#/components/schemas/Item"}}
        more: {type: boolean, description: "Whether there is another page."}
        remaining: {type: integer, format: int64, description: "The number of keys after this page."}
        cursor: {type: string, description: "For the next page."}

    Level:
      description: A page of a list with a delimiter.
      type: object
      required: [revision, items, prefixes, more]
      properties:
        revision: {type: integer, format: int64, description: "The revision that the list shows."}
        items:
          type: array
          items: {$ref: "#/components/schemas/Name"}
          description: "The keys without the delimiter after the prefix."
        prefixes: {type: array, items: {$ref: "#/components/schemas/Name"}, description: "The common prefixes of all other keys."}
        more: {type: boolean, description: "Whether there is another page."}
        cursor: {type: string, description: "For the next page."}

    Name:
      description: A key or a prefix.
      type: object
      properties:
        key: {type: string}
        key_base64: {type: string, format: byte, description: "Instead of `key`, if that is not UTF-8."}

    Health:
      description: The result of a health check.
      type: object
      required: [health, reason]
      properties:
        health: {type: string, description: "`true` or `false`, as text."}
        reason: {type: string, description: "Why it is not healthy."}

    Version:
      description: The versions of a node.
      type: object
      required: [quorate, etcdserver, etcdcluster]
      properties:
        quorate: {type: string, description: "The release."}
        etcdserver: {type: string, description: "The etcd API version."}
        etcdcluster: {type: string, description: "That version with patch level 0."}
        storage: {type: string, description: "etcd's storage version, equal to `etcdcluster`."}

    ClusterState:
      description: A cluster as one of its members sees it.
      type: object
      required: [cluster_id, reported_by, at_unix_ms, leader, term, voters, failure_tolerance, summary, problems, alarms, members,
        timeline, busiest, hides_busiest]
      properties:
        cluster_id: {type: string}
        reported_by: {type: string, description: "The ID of the member that made this report."}
        at_unix_ms: {type: integer, format: int64, description: "When it was made."}
        leader: {type: [string, "null"], description: "Null if no leader reaches a quorum."}
        term: {type: integer, format: int64, description: "The latest term that any member has reported."}
        voters: {type: integer, format: int64}
        failure_tolerance:
          type: [integer, "null"]
          format: int64
          description: "How many more voters can fail; null without a leader."
        summary: {type: string, description: "The state in a sentence."}
        problems: {type: array, items: {$ref: "#/components/schemas/Finding"}, description: "The most urgent first."}
        detailed_problems: {type: array, items: {$ref: "#/components/schemas/Finding"}, description: "The same, with the names of prefixes and clients. Only for root, and only if there are such names."}
        alarms: {type: array, items: {$ref: "#/components/schemas/Alarm"}}
        members: {type: array, items: {$ref: "#/components/schemas/Member"}}
        timeline: {type: array, items: {$ref: "#/components/schemas/Event"}, description: "Newest first."}
        busiest: {type: array, items: {$ref: "#/components/schemas/BusyPrefix"}, description: "The prefixes with the most writes."}
        hides_busiest: {type: boolean, description: "Whether `busiest` is empty because the caller lacks the root role."}
        balancers: {type: array, items: {$ref: "#/components/schemas/Balancer"}, description: "The balancers that report to the cluster. Absent if there are none."}
        balancer_problems: {type: array, items: {$ref: "#/components/schemas/Finding"}, description: "Sites, services and balancers that are down. Absent if there are none."}
        kept_history: {$ref: "#/components/schemas/KeptHistory"}
        scheduled_backups: {$ref: "#/components/schemas/ScheduledBackups"}
        archive: {$ref: "#/components/schemas/ArchiveState"}
        standby: {$ref: "#/components/schemas/StandbyState"}
        history: {type: string, description: "The cluster's lineage ID, assigned when it first has an archive or a standby."}

    Balancer:
      description: The latest report of a balancer.
      type: object
      required: [id, host, version, uptime_ms, is_stopping, address, age_ms, health, store, site, stats]
      properties:
        id: {type: string, description: "A random ID of the process."}
        host: {type: string, description: "The name of its host."}
        version: {type: string}
        uptime_ms: {type: integer, format: int64}
        is_stopping: {type: boolean, description: "Whether this is its last report before a graceful shutdown."}
        address: {type: [string, "null"], description: "The IP address from which the report came."}
        age_ms: {type: integer, format: int64, description: "The age of the report."}
        health: {type: string, description: "`up`, `stopped`, or `silent` if its reports have ended without notice."}
        store: {$ref: "#/components/schemas/BalancerFrontend"}
        site:
          oneOf: [{$ref: "#/components/schemas/BalancerFrontend"}, {type: "null"}]
          description: Null without a web listener.
        stats: {$ref: "#/components/schemas/BalancerListener"}

    BalancerFrontend:
      description: A balancer's listener for the store or the site, with its backends and its traffic.
      type: object
      required: [listener, usable, backends, requests_per_s, errors_per_s]
      properties:
        listener: {$ref: "#/components/schemas/BalancerListener"}
        usable: {type: integer, format: int64, description: "The number of backends that get requests."}
        backends: {type: integer, format: int64, description: "The number of known backends."}
        requests_per_s: {type: number}
        errors_per_s: {type: number, description: "Responses with a status of 500 or above."}
        state: {type: string, description: "Only for a site: `up`, `down`, or `waiting` for its first instance."}
        services_down: {type: integer, format: int64, description: "Only for a site: the number of routed services without a usable instance."}
        instances: {type: array, items: {$ref: "#/components/schemas/BalancerInstance"}, description: "Only for a site: up to 16 instances, the unusable ones first. Empty without the root role."}

    BalancerListener:
      description: Where browsers reach a listener of a balancer.
      type: object
      required: [ip, port, is_secure]
      properties:
        ip: {type: [string, "null"], description: "Null if it listens on all addresses."}
        port: {type: integer, description: "The published port."}
        is_secure: {type: boolean, description: "Whether clients use TLS."}

    BalancerInstance:
      description: A web app, or an instance of another service.
      type: object
      required: [name, state, requests_per_s]
      properties:
        name: {type: string, description: "The announced name, or else the address."}
        state: {type: string, description: "As on the statistics page, such as `up` or `ejected`."}
        requests_per_s: {type: number}

    KeptHistory:
      type: object
      description: How far back the history reaches. Absent before the first write.
      required: [oldest_revision, age_ms]
      properties:
        oldest_revision: {type: integer, description: "The oldest revision that can be read, watched or reverted to."}
        age_ms: {type: integer, description: "Its age, or that of the first later revision with a recorded time."}
    ScheduledBackups:
      type: object
      description: The leader's backup schedule. Absent without a leader, and if the leader has no `--backup-dir` or runs a release before 0.1.6.
      required: [dir, interval_ms, kept]
      properties:
        dir: {type: string, description: "The directory, on the leader's machine."}
        interval_ms: {type: integer, format: int64, description: "The time between backups."}
        kept: {type: integer, format: int64, description: "How many backups are kept."}
        latest: {$ref: "#/components/schemas/LatestBackup"}
    LatestBackup:
      type: object
      description: The latest scheduled backup. Absent until the leader has found or saved one.
      required: [file, unix_ms]
      properties:
        file: {type: string, description: "The name of the file in the directory."}
        unix_ms: {type: integer, format: int64, description: "When it was saved."}
    ArchiveState:
      description: The archive's progress. Present only if the cluster has one.
      type: object
      required: [url, timeline, revision, lag_ms, backup_unix_ms, gap, error]
      properties:
        url: {type: string}
        timeline: {type: [integer, "null"], description: "The timeline of this cluster, once it is known."}
        revision: {type: [integer, "null"], format: int64, description: "The last revision that the archive has."}
        lag_ms: {type: integer, format: int64, description: "How long the archive has been behind."}
        backup_unix_ms:
          type: [integer, "null"]
          format: int64
          description: The time of the full backup that a restore would start from. Without one, `revision` cannot be restored yet.
        gap:
          type: [array, "null"]
          items: {type: integer, format: int64}
          description: The first and the last of the revisions that were compacted before this leader could upload them.
        error: {type: [string, "null"], description: "Why the last upload or cleanup failed."}
        is_refused: {type: boolean, description: "Whether the leader uploads nothing until its flags or the URL are changed."}
        loss: {type: [string, "null"], description: "An object that is missing from the archive. Cleared by the next full backup."}
        timelines: {type: array, items: {$ref: "#/components/schemas/ArchiveTimeline"}, description: "As of the last minute."}

    ArchiveTimeline:
      description: One cluster's part of an archive.
      type: object
      required: [number, history, bytes, is_default, is_replaced, rivals, ranges]
      properties:
        number: {type: integer}
        history: {type: [string, "null"], description: "Its lineage ID."}
        bytes: {type: integer, format: int64, description: "The size of its objects."}
        is_default: {type: boolean, description: "Whether a restore selects it without `--timeline`."}
        is_replaced: {type: boolean, description: "Whether its cluster was replaced by force."}
        rivals: {type: array, items: {type: integer}, description: "Timelines of other lineages that were written concurrently."}
        ranges: {type: array, items: {$ref: "#/components/schemas/ArchiveRange"}}

    ArchiveRange:
      description: A range of a timeline in which every revision can be restored. It begins with a full backup.
      type: object
      required: [first, last, backups]
      properties:
        first: {$ref: "#/components/schemas/ArchivePoint"}
        last: {$ref: "#/components/schemas/ArchivePoint"}
        backups: {type: integer, description: "The number of its full backups."}

    ArchivePoint:
      description: A point that can be restored.
      type: object
      required: [revision, unix_ms]
      properties:
        revision: {type: integer, format: int64}
        unix_ms: {type: integer, format: int64}

    StandbyState:
      description: The cluster's role as primary or standby. Present only if the leader has `--standby-of`, or another cluster has taken over.
      type: object
      required: [state, of, revision, source_revision, complete_unix_ms, lag_ms, error, promotion_error]
      properties:
        state: {type: string, description: "`seeding`, `following`, `promoting`, `primary`, `fenced` or `diverged`."}
        of: {type: [string, "null"], description: "`--standby-of`."}
        revision: {type: integer, format: int64}
        source_revision: {type: [integer, "null"], format: int64, description: "The source's last known revision."}
        complete_unix_ms: {type: [integer, "null"], format: int64, description: "When this cluster was last in sync with the source."}
        lag_ms: {type: integer, format: int64, description: "How long it may have been behind."}
        error: {type: [string, "null"], description: "Why the last replication attempt failed."}
        promotion_error: {type: [string, "null"], description: "Why the last promotion under this leader was aborted."}
        forced_because: {type: [string, "null"], description: "Why the last promotion under this leader proceeded without the primary's last writes."}
        download:
          type: [object, "null"]
          description: The full backup that the standby is fetching.
          required: [bytes, total_bytes]
          properties:
            bytes: {type: integer, format: int64, description: "Bytes received."}
            total_bytes: {type: [integer, "null"], format: int64}

    Finding:
      description: Something that needs attention.
      type: object
      required: [severity, text, fix]
      properties:
        severity: {type: string, description: "`error` if requests fail, else `warning`."}
        text: {type: string, description: "What is wrong."}
        fix: {type: string, description: "What to do."}
        command: {type: string, description: "A command that does it."}
        unreachable: {type: array, items: {type: string}, description: "The IDs of the members whose return would resolve it."}
        code: {type: string, description: "The kind, such as `disk-slow`. Unlike the texts, it stays the same in later releases."}
        culprits: {type: array, items: {type: string}, description: "The IDs of the members that the evidence points to."}
        suspects: {type: array, items: {type: string}, description: "The members that may be at fault, if the evidence is ambiguous."}
        links:
          type: array
          items: {type: array, items: {type: string}}
          description: "The faulty links, as pairs of source and destination member IDs."
        evidence: {type: array, items: {type: string}, description: "The members' observations, one per item."}

    Evidence:
      description: The members' observations.
      type: object
      required: [evidence]
      properties:
        evidence: {type: object, description: "Keyed by member ID. Its contents can change with each release."}

    LoadPeriod:
      description: Client request rates over 30 s.
      type: object
      required: [age_ms, writes_per_s, reads_per_s]
      properties:
        age_ms: {type: integer, format: int64, description: "How long ago it ended."}
        writes_per_s: {type: number}
        reads_per_s: {type: number}

    Alarm:
      description: A raised alarm.
      type: object
      required: [member, kind]
      properties:
        member: {type: string}
        kind: {type: string, description: "`NOSPACE` or `CORRUPT`."}

    Member:
      description: A member.
      type: object
      required: [id, name, zone, role, health, silent_for_ms, silent_for_at_least, client_urls, peer_urls, next, voted_for_leader,
        round_trip_us, lag, age_ms, node, load]
      properties:
        id: {type: string}
        name: {type: string, description: "Empty until it has started once."}
        zone: {type: string, description: "Its failure domain."}
        role: {type: string, description: "`leader`, `voter` or `learner`."}
        health: {type: string, description: "`healthy`, `impaired`, `catching_up`, `stalled`, `silent`, `unstarted` or `no_leader`."}
        silent_for_ms: {type: [integer, "null"], format: int64}
        silent_for_at_least: {type: boolean, description: "Whether it may have been silent for longer."}
        client_urls: {type: array, items: {type: string}}
        peer_urls: {type: array, items: {type: string}}
        next: {type: [string, "null"], description: "The change that autopilot plans, in words."}
        voted_for_leader: {type: [boolean, "null"]}
        round_trip_us: {type: [integer, "null"], format: int64, description: "The round-trip time of the leader's heartbeat."}
        lag: {type: [integer, "null"], format: int64, description: "How many of the leader's entries it lacks."}
        age_ms: {type: [integer, "null"], format: int64, description: "The age of `node` and `load`."}
        node: {anyOf: [{$ref: "#/components/schemas/NodeState"}, {type: "null"}]}
        load: {anyOf: [{$ref: "#/components/schemas/Load"}, {type: "null"}]}

    NodeState:
      description: A member's last reported state.
      type: object
      required: [version, uptime_ms, term, leader, log, revision, keys, db_bytes, db_used_bytes, quota_bytes, log_bytes,
        free_bytes, memory_bytes, pending, watches, failing]
      properties:
        version: {type: string}
        uptime_ms: {type: integer, format: int64}
        term: {type: integer, format: int64}
        leader: {type: [string, "null"]}
        log: {$ref: "#/components/schemas/Log"}
        revision: {type: integer, format: int64}
        keys: {type: integer, format: int64}
        db_bytes: {type: integer, format: int64, description: "The size of the store on disk."}
        db_used_bytes: {type: integer, format: int64, description: "The part of it that is in use."}
        quota_bytes: {type: integer, format: int64}
        log_bytes: {type: integer, format: int64}
        free_bytes: {type: [integer, "null"], format: int64, description: "Free space on the disk."}
        memory_bytes: {type: [integer, "null"], format: int64, description: "Resident memory."}
        pending: {type: integer, format: int64, description: "Writes that are waiting."}
        watches: {type: integer, format: int64}
        failing: {type: array, items: {type: string}, description: "Readiness checks that fail, and `damage` of the store, with the reasons."}
        backup_failure: {type: string, description: "Why the last scheduled backup failed."}

    Log:
      description: Indexes in the Raft log of a member; 0 if there is no such entry.
      type: object
      required: [first, last, committed, applied, snapshot, terms]
      properties:
        first: {type: integer, format: int64}
        last: {type: integer, format: int64}
        committed: {type: integer, format: int64}
        applied: {type: integer, format: int64}
        snapshot: {type: integer, format: int64, description: "The last entry in the latest snapshot."}
        terms: {type: array, items: {$ref: "#/components/schemas/Term"}, description: "The latest terms, in ascending order."}

    Term:
      description: Where a term begins in a log.
      type: object
      required: [term, from]
      properties:
        term: {type: integer, format: int64}
        from: {type: integer, format: int64}

    Load:
      description: Requests from clients in the last second.
      type: object
      required: [writes_per_s, reads_per_s, write_p50_us, write_p99_us, read_p50_us, read_p99_us]
      properties:
        writes_per_s: {type: number}
        reads_per_s: {type: number}
        write_p50_us: {type: [integer, "null"], format: int64}
        write_p99_us: {type: [integer, "null"], format: int64}
        read_p50_us: {type: [integer, "null"], format: int64}
        read_p99_us: {type: [integer, "null"], format: int64}

    Event:
      description: Something that happened in the cluster.
      type: object
      required: [at_unix_ms, kind, text]
      properties:
        at_unix_ms: {type: integer, format: int64}
        kind:
          type: string
          description: "`election`, `member`, `health`, `outage`, `recovery`, `alarm`, `backup`, `start` or `autopilot`."
        text: {type: string}
        member: {type: string, description: "The ID of the member of an `outage` or `recovery`."}

    BusyPrefix:
      description: A prefix or key with many writes.
      type: object
      required: [prefix, writes_per_s]
      properties:
        prefix: {type: string}
        writes_per_s: {type: number, description: "Estimated from a sample."}

    Usage:
      description: Top clients and prefixes, in descending order.
      type: object
      required: [users, addresses, prefixes, largest, leases, watch_holders, lease_holders, quotas]
      properties:
        users: {type: array, items: {$ref: "#/components/schemas/Rate"}, description: "Clients that have not authenticated have an empty name."}
        addresses: {type: array, items: {$ref: "#/components/schemas/Rate"}, description: "By the IP address of the client."}
        prefixes: {type: array, items: {$ref: "#/components/schemas/Rate"}, description: "By the prefix of the first key of a request."}
        largest: {type: array, items: {$ref: "#/components/schemas/Size"}, description: "By `total_bytes`. A prefix includes the longer ones."}
        leases: {$ref: "#/components/schemas/LeaseUsage"}
        watch_holders: {type: array, items: {$ref: "#/components/schemas/Holder"}, description: "By the number of open watches on all members."}
        lease_holders: {type: array, items: {$ref: "#/components/schemas/Holder"}, description: "By the number of leases that they have granted."}
        quotas: {type: array, items: {$ref: "#/components/schemas/QuotaUsage"}, description: "Those that have recently rejected writes, and then the fullest."}

    LeaseUsage:
      description: The leases of the cluster.
      type: object
      required: [count, without_keys, bytes]
      properties:
        count: {type: integer, format: int64}
        without_keys: {type: integer, format: int64}
        bytes: {type: integer, format: int64, description: "What the store's quota charges for the leases with keys."}

    Holder:
      description: A client that holds watches or leases.
      type: object
      required: [kind, name, count]
      properties:
        kind: {type: string, description: "`user`, `address` or `unknown`."}
        name: {type: string, description: "The user or the address; empty if it is unknown."}
        count: {type: integer, format: int64}

    QuotaUsage:
      description: A prefix quota and its usage.
      type: object
      required: [prefix, bytes, keys, percent]
      properties:
        prefix: {type: string}
        bytes: {type: integer, format: int64, description: "Including history."}
        keys: {type: integer, format: int64}
        bytes_max: {type: integer, description: "Absent if there is no limit."}
        keys_max: {type: integer, description: "Absent if there is no limit."}
        percent: {type: integer, description: "How much is used of the limit that is nearest. It can exceed 100."}

    Rate:
      description: Requests to all members in about the last second.
      type: object
      required: [name, reads_per_s, writes_per_s]
      properties:
        name: {type: string, description: "The user, address or prefix."}
        reads_per_s: {type: number}
        writes_per_s: {type: number}

    Size:
      description: The keys with a prefix.
      type: object
      required: [prefix, keys, bytes, total_bytes, history_bytes]
      properties:
        prefix: {type: string, description: "One or two parts that end with a slash, or a whole key without one."}
        keys: {type: integer, format: int64, description: "The number of keys."}
        bytes: {type: integer, format: int64, description: "The size of the keys and their current values, before compression."}
        total_bytes: {type: integer, format: int64, description: "What a prefix quota counts: `bytes`, the history, and an overhead for each write."}
        history_bytes: {type: integer, format: int64, description: "The part of `total_bytes` that a compaction would free."}

    Age:
      description: How old a revision is.
      type: object
      required: [revision, age_ms]
      properties:
        revision: {type: integer, format: int64}
        age_ms: {type: integer, format: int64, description: "How long ago it was the latest one."}

    Trace:
      description: The stages of one write.
      type: object
      required: [key, revision, index, received_by, total_us, steps]
      properties:
        key: {type: string}
        revision: {type: integer, format: int64}
        index: {type: integer, format: int64, description: "Its entry in the Raft log."}
        received_by: {type: string, description: "The name of the member that received the request."}
        total_us: {type: integer, format: int64}
        steps: {type: array, items: {$ref: "#/components/schemas/TraceStep"}}

    TraceStep:
      description: A stage of a write.
      type: object
      required: [at_us, member, stage]
      properties:
        at_us: {type: integer, format: int64, description: "Since the request arrived; estimated for other members."}
        member: {type: string, description: "Its name."}
        stage:
          type: string
          description: "`received`, `forwarded`, `appended`, `synced`, `committed`, `applied`, `watched` or `answered`."

    Standby:
      description: A standby's replication progress.
      type: object
      required: [source, backup_revision, has_cutover, revision, auth_revision, auth_enabled]
      properties:
        source: {type: [string, "null"], description: "The ID of that cluster; null if this one is not a standby."}
        backup_revision: {type: integer, format: int64, description: "The revision with which the copy began."}
        has_cutover: {type: boolean, description: "Whether a cutover has begun and not ended."}
        revision: {type: integer, format: int64, description: "The revision that the copy has reached."}
        auth_revision: {type: integer, format: int64, description: "The revision of its users and roles."}
        auth_enabled: {type: boolean}

    Autopilot:
      description: The leader's view of the members.
      type: object
      required: [cluster_id, leader, term, healthy, failure_tolerance, min_voters, max_voters, reap_after_ms, members, decisions]
      properties:
        cluster_id: {type: string}
        leader: {type: string}
        term: {type: integer, format: int64}
        healthy: {type: boolean, description: "Whether all members respond and have caught up."}
        failure_tolerance: {type: integer, format: int64, description: "How many more voters can fail."}
        min_voters: {type: integer, format: int64}
        max_voters: {type: integer, format: int64}
        reap_after_ms: {type: integer, format: int64, description: "`--reap-after`; 0 means never."}
        members: {type: array, items: {$ref: "#/components/schemas/AutopilotMember"}}
        decisions: {type: array, items: {$ref: "#/components/schemas/Decision"}, description: "Newest first."}

    AutopilotMember:
      description: A member as the leader sees it.
      type: object
      required: [id, name, zone, role, health, for_ms, next]
      properties:
        id: {type: string}
        name: {type: string}
        zone: {type: string}
        role: {type: string, description: "`leader`, `voter` or `learner`."}
        health: {type: string, description: "`healthy`, `catching_up`, `stalled`, `silent`, `unstarted` or `no_quorum`."}
        for_ms: {type: integer, format: int64, description: "How long it has been responding, silent or stalled."}
        next: {anyOf: [{$ref: "#/components/schemas/Plan"}, {type: "null"}]}

    Plan:
      description: What happens to a member if nothing changes.
      type: object
      required: [action]
      properties:
        action: {type: string, description: "`promote`, `replace`, `remove` or `keep`."}
        in_ms: {type: integer, format: int64, description: "Absent unless it depends only on time."}
        by: {type: string, description: "The ID of the member that replaces it."}
        why: {type: string, description: "Why it is kept, or the condition for the change."}

    Decision:
      description: A change that autopilot has made.
      type: object
      required: [at_unix_ms, action, members, ids]
      properties:
        at_unix_ms: {type: integer, format: int64}
        action: {type: string, description: "`promote`, `replace` or `remove`."}
        members: {type: array, items: {type: string}, description: "Their names; a replaced member comes first."}
        ids: {type: array, items: {type: string}}
        error: {type: string, description: "Why the change may have failed."}
