//! The calls that list an etcd's users and roles. The import makes them; gateways do not serve them.

enumerations! {
    /// The operations that a [`RolePermission`] allows.
    RoleAccess {
        /// Reads and watches.
        0 Read = "READ",
        /// Puts and deletions.
        1 Write = "WRITE",
        /// Both.
        2 ReadWrite = "READWRITE",
    }
}

messages! {
    /// A role's access to a key or a range.
    RolePermission {
        /// The allowed operations.
        1 access: (enum RoleAccess) as "permType",
        /// The key, or the start of the range.
        2 key: bytes,
        /// The end of the range, as in a Range request.
        3 range_end: bytes,
    }

    /// The request of UserGet and RoleGet.
    AuthNameRequest {
        /// The user or role.
        1 name: string,
    }

    /// The result of UserList, RoleList and UserGet, without its header.
    AuthNamesResponse {
        /// All users, all roles, or the user's roles.
        2 names: [string],
    }

    /// The result of RoleGet, without its header.
    AuthRoleGetResponse {
        /// The role's permissions.
        2 permissions: [RolePermission] as "perm",
    }
}
