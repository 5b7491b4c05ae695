//! The SDK's own copies of the protocol's enums. As text and as JSON, they have the same words.

use ogee_proto::mds as m;

macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $variant:ident,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, utoipa::ToSchema)]
        #[serde(rename_all = "kebab-case")]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$about])* $variant,)+
            /// Not known, or newer than this SDK.
            Unknown,
        }

        impl $name {
            pub(crate) const fn of(value: m::$name) -> Self {
                match value {
                    $(m::$name::$variant => Self::$variant,)+
                    m::$name::Unspecified => Self::Unknown,
                }
            }

            /// A stable word in lower case, with hyphens.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => m::$name::$variant.as_str(),)+
                    Self::Unknown => m::$name::Unspecified.as_str(),
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }
    };
}

words! {
    /// What a mirrored volume is at one site.
    MirrorRole {
        /// Guests may write it.
        Primary,
        /// Read-only, with the content that it had as the primary.
        Demoted,
        /// Read-only, with the last whole sync from the peer.
        Secondary,
    }
}

words! {
    /// How the mirror of a volume is doing.
    MirrorState {
        /// Syncs arrive in time.
        Ok,
        /// The secondary has no whole sync yet.
        FirstCopy,
        /// The lag is above three intervals and a minute.
        Late,
        /// The secondary's admin has paused it.
        Paused,
        /// The primary is demoted, and the secondary has all its writes.
        HandedOver,
        /// Both sites are primary, but at most one of them is known to have been written since.
        TwoPrimaries,
        /// Both sites have writes that the other lacks.
        SplitBrain,
        /// The demoted site has writes that the other lacks.
        Diverged,
        /// The source has deleted it, or selects it no more.
        Ended,
        /// A salvage or a recovery at this site has corrupted the last sync.
        Damaged,
        /// Both sites are secondaries.
        NoPrimary,
        /// Syncs arrive in time, but a verification has found that the two sites differ.
        Differs,
    }
}

words! {
    /// How far the pairing with another cluster is.
    PeerState {
        /// It has not used our token yet.
        Invited,
        /// We are using its token.
        Joining,
        /// Both have each other's key.
        Paired,
        /// It was revoked, or the token has expired, or the metadata was recovered.
        Unpaired,
    }
}

words! {
    /// How far a task is.
    TaskState {
        /// It waits for a snapclone.
        Queued,
        /// A snapclone works on it.
        Running,
        /// It undoes its work.
        Cancelling,
        /// It has succeeded.
        Done,
        /// It has failed.
        Failed,
        /// It was cancelled.
        Cancelled,
    }
}

words! {
    /// How the snapshots and backups of a policy are doing.
    PolicyState {
        /// Nothing runs, and nothing has failed.
        Ok,
        /// It takes snapshots or makes backups now.
        Running,
        /// It starts no tasks.
        Paused,
        /// A run is unfinished although the next is due.
        Late,
        /// No run has succeeded since a task failed.
        Failing,
    }
}
