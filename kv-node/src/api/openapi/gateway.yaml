# What the protobuf descriptors do not say about etcd's JSON gateway. gateway.rs derives the rest from them.
# In the examples, Zm9v is "foo", YmFy is "bar", and am9i is "job". For x-access, see node.yaml.

methods:
  Range:
    summary: Read a key or a range of keys
    x-access: keys
    example: {key: Zm9v}
  Put:
    summary: Write a key
    x-access: keys
    example: {key: Zm9v, value: YmFy}
  DeleteRange:
    summary: Delete a key or a range of keys
    x-access: keys
    example: {key: Zm9v, prev_kv: true}
  Txn:
    summary: Compare, then read and write, in one atomic step
    description: Runs `success` if all comparisons hold, otherwise `failure`. Each list has at most `--max-txn-ops` items.
    x-access: keys
    example:
      compare: [{key: Zm9v, target: VERSION, result: EQUAL, version: "0"}]
      success: [{request_put: {key: Zm9v, value: YmFy}}]
      failure: [{request_range: {key: Zm9v}}]
  Compact:
    summary: Discard the history before a revision
    x-access: root
    example: {revision: "1"}

  Watch:
    summary: Watch keys for changes
    description: The body can contain several requests, one after the other. Responses continue after the body ends.
    x-access: keys
    example: {create_request: {key: Zm9v}}

  LeaseGrant:
    summary: Create a lease
    x-access: user
    example: {TTL: "600", ID: "7"}
  LeaseRevoke:
    summary: Revoke a lease, and delete its keys
    x-access: keys
    example: {ID: "7"}
  LeaseKeepAlive:
    summary: Renew a lease
    description: The body can contain several requests, one after the other. A response without `TTL` means that the lease has ended.
    x-access: keys
    example: {ID: "7"}
  LeaseTimeToLive:
    summary: Show the remaining time and the keys of a lease
    x-access: keys
    example: {ID: "7", keys: true}
  LeaseLeases:
    summary: List the leases
    x-access: keys

  MemberAdd:
    summary: Add a member
    x-access: root
    example: {peerURLs: ["http://10.0.0.4:2380"], isLearner: true}
  MemberRemove:
    summary: Remove a member
    x-access: root
    example: {ID: "1234"}
  MemberUpdate:
    summary: Change the peer URLs of a member
    x-access: root
    example: {ID: "1234", peerURLs: ["http://10.0.0.5:2380"]}
  MemberList:
    summary: List the members
    x-access: user
  MemberPromote:
    summary: Promote a learner to voter
    x-access: root
    example: {ID: "1234"}

  Alarm:
    summary: List, raise or clear alarms
    description: Raising and clearing require the root role.
    x-access: user
    example: {action: GET}
  Status:
    summary: Show the version, size and Raft state of this node
    x-access: user
  Defragment:
    summary: Defragment the store of this node
    x-access: root
  Hash:
    summary: Compute a checksum of this node's store
    x-access: root
  HashKV:
    summary: Compute a checksum of the keys up to a revision
    x-access: root
  Snapshot:
    summary: Download a backup
    description: The file is the concatenation of all `blob` fields.
    x-access: root
  MoveLeader:
    summary: Make another member the leader
    x-access: root
    example: {targetID: "1234"}
  Downgrade:
    summary: Always rejected, because there is no cluster version to downgrade
    x-access: root
    example: {action: VALIDATE, version: "3.4"}

  AuthEnable:
    summary: Enable authentication
    description: The user `root` must exist and have the role `root`.
    x-access: root
  AuthDisable:
    summary: Disable authentication
    x-access: root
  AuthStatus:
    summary: Show whether authentication is enabled
    x-access: anyone
    security: []
  Authenticate:
    summary: Log in, and get a token
    x-access: anyone
    security: []
    example: {name: ann, password: secret}
  UserAdd:
    summary: Add a user
    x-access: root
    example: {name: ann, password: secret}
  UserGet:
    summary: List the roles of a user
    description: Users may also ask about themselves.
    x-access: root
    example: {name: ann}
  UserList:
    summary: List the users
    x-access: root
  UserDelete:
    summary: Delete a user
    x-access: root
    example: {name: ann}
  UserChangePassword:
    summary: Change the password of a user
    x-access: root
    example: {name: ann, password: another secret}
  UserGrantRole:
    summary: Grant a role to a user
    x-access: root
    example: {user: ann, role: reader}
  UserRevokeRole:
    summary: Revoke a role from a user
    x-access: root
    example: {name: ann, role: reader}
  RoleAdd:
    summary: Add a role
    x-access: root
    example: {name: reader}
  RoleGet:
    summary: List the permissions of a role
    description: Users may also ask about their own roles.
    x-access: root
    example: {role: reader}
  RoleList:
    summary: List the roles
    x-access: root
  RoleDelete:
    summary: Delete a role
    x-access: root
    example: {role: reader}
  RoleGrantPermission:
    summary: Let a role read or write a range of keys
    x-access: root
    example: {name: reader, perm: {permType: READ, key: Zm9v}}
  RoleRevokePermission:
    summary: Revoke a permission from a role
    x-access: root
    example: {role: reader, key: Zm9v}

  Lock:
    summary: Wait for a lock
    description: The lock is held until its `key` is unlocked or the lease ends.
    x-access: keys
    example: {name: am9i, lease: "7"}
  Unlock:
    summary: Release a lock
    x-access: keys
    example: {key: am9iLzc=}

  Campaign:
    summary: Wait to become the leader of an election
    x-access: keys
    example: {name: am9i, lease: "7", value: Zm9v}
  Proclaim:
    summary: Change the value of the elected leader
    x-access: keys
    example: {leader: {name: am9i, key: am9iLzc=, rev: "2", lease: "7"}, value: YmFy}
  Leader:
    summary: Show the leader of an election
    x-access: keys
    example: {name: am9i}
  Observe:
    summary: Follow the leaders of an election
    x-access: keys
    example: {name: am9i}
  Resign:
    summary: Resign as the leader of an election
    x-access: keys
    example: {leader: {name: am9i, key: am9iLzc=, rev: "2", lease: "7"}}

# By `Message.field`, or by `field` for all messages.
fields:
  range_end: >-
    The first key after the range; without it, only `key` is selected. `AA==` means all keys from `key` on. For a prefix, add one to
    its last byte.
  lease: The ID of a lease.
  TTL: In seconds.
  grantedTTL: In seconds.
  ResponseHeader.revision: The revision of the store at the time of the response.
  RangeRequest.limit: Maximum number of keys; 0 means all.
  RangeRequest.revision: The revision to read; 0 means the current one.
  RangeRequest.serializable: Read this node's copy, which needs no quorum but can be stale.
  RangeResponse.count: The number of keys in the range, regardless of the limit.
  PutRequest.ignore_value: Keep the current value.
  PutRequest.ignore_lease: Keep the current lease.
  WatchCreateRequest.start_revision: The first revision to report; 0 means the next one.
  WatchResponse.compact_revision: Set if the watch has ended because its revision was compacted.
  LeaseGrantRequest.ID: The ID of the new lease; with 0, the node chooses one.
  LeaseTimeToLiveResponse.TTL: In seconds; -1 if there is no such lease.
