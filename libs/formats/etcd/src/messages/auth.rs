//! The Auth service. Calls whose messages have the same fields share one type.

use super::kv::ResponseHeader;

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

    /// Exchanges a password for a token.
    AuthenticateRequest {
        /// The user.
        1 name: string,
        /// The user's password.
        2 password: string,
    }

    /// The result of an [`AuthenticateRequest`].
    AuthenticateResponse {
        /// Carries no revision.
        1 header: ResponseHeader,
        /// The token to send with later calls.
        2 token: string,
    }

    /// Asks whether callers must authenticate.
    AuthStatusRequest {}

    /// The result of an [`AuthStatusRequest`].
    AuthStatusResponse {
        /// Carries no revision.
        1 header: ResponseHeader,
        /// True if callers need credentials.
        2 enabled: bool,
        /// Grows with each change to users.
        3 auth_revision: uint64 as "authRevision",
    }

    /// The request of AuthEnable, AuthDisable, UserList and RoleList.
    AuthEmptyRequest {}

    /// The result of every call that changes users, roles or the switch.
    AuthChangeResponse {
        /// Carries no revision.
        1 header: ResponseHeader,
    }

    /// The request of UserGet, UserDelete and RoleAdd.
    AuthNameRequest {
        /// The user or role.
        1 name: string,
    }

    /// The request of RoleGet and RoleDelete.
    AuthRoleRequest {
        /// The role.
        1 role: string,
    }

    /// The options of a new user.
    UserAddOptions {
        /// True for a user who can never have a password.
        1 no_password: bool,
    }

    /// Adds a user.
    AuthUserAddRequest {
        /// The user.
        1 name: string,
        /// The user's password.
        2 password: string,
        /// The user's options.
        3 options: UserAddOptions,
        /// A bcrypt hash in base64, instead of the password.
        4 hashed_password: string as "hashedPassword",
    }

    /// Replaces a user's password.
    AuthUserChangePasswordRequest {
        /// The user.
        1 name: string,
        /// The new password.
        2 password: string,
        /// A bcrypt hash in base64, instead of the password.
        3 hashed_password: string as "hashedPassword",
    }

    /// Gives a role to a user.
    AuthUserGrantRoleRequest {
        /// The user.
        1 user: string,
        /// The role.
        2 role: string,
    }

    /// Takes a role from a user.
    AuthUserRevokeRoleRequest {
        /// The user.
        1 name: string,
        /// The role.
        2 role: string,
    }

    /// Adds a permission to a role.
    AuthRoleGrantPermissionRequest {
        /// The role.
        1 name: string,
        /// The permission.
        2 permission: RolePermission as "perm",
    }

    /// Removes a permission from a role.
    AuthRoleRevokePermissionRequest {
        /// The role.
        1 role: string,
        /// The permission's key.
        2 key: bytes,
        /// The end of the permission's range.
        3 range_end: bytes,
    }

    /// The result of UserList.
    AuthUsersResponse {
        /// Carries no revision.
        1 header: ResponseHeader,
        /// All users.
        2 users: [string],
    }

    /// The result of RoleList and UserGet.
    AuthRolesResponse {
        /// Carries no revision.
        1 header: ResponseHeader,
        /// All roles, or the user's.
        2 roles: [string],
    }

    /// The result of RoleGet.
    AuthRoleGetResponse {
        /// Carries no revision.
        1 header: ResponseHeader,
        /// The role's permissions.
        2 permissions: [RolePermission] as "perm",
    }
}
