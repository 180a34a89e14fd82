//! Names and functions that an earlier release published.
//!
//! Each module here belongs to the module of the same name, which exports its contents. Current code uses none of them.

pub(crate) mod peer_connection {
    use annulus_engine::model::OriginId;

    use crate::peer_connection::{LocalPeerInfo, PeerDialer, refusal_frame};
    use crate::wire::peer::PeerRefusal;

    pub use crate::peer_connection::LocalPeerInfo as PeerFacts;

    /// Former name of [`refusal_frame`].
    #[deprecated(note = "renamed to `refusal_frame`")]
    #[must_use]
    pub fn farewell(refusal: PeerRefusal) -> Vec<u8> {
        refusal_frame(refusal)
    }

    impl LocalPeerInfo {
        /// Former name of [`Self::note_boot_epoch`].
        #[deprecated(note = "renamed to `note_boot_epoch`")]
        pub fn note_life(&mut self, node: OriginId, boot_epoch: u64) {
            self.note_boot_epoch(node, boot_epoch)
        }
    }

    impl PeerDialer {
        /// Former name of [`Self::close_reason`].
        #[deprecated(note = "renamed to `close_reason`")]
        #[must_use]
        pub fn farewell(&self) -> &str {
            self.close_reason()
        }
    }
}

pub(crate) mod server_connection {
    use annulus_engine::model::Instant;

    use crate::server_connection::{ServerConnection, Ticket, refusal_frame};
    use crate::wire::Status;

    pub use crate::server_connection::ServerInfo as ServerFacts;

    /// Former name of [`refusal_frame`].
    #[deprecated(note = "renamed to `refusal_frame`")]
    #[must_use]
    pub fn farewell(status: Status, reason: &str) -> Vec<u8> {
        refusal_frame(status, reason)
    }

    impl ServerConnection {
        /// Former name of [`Self::note_send_progress`].
        #[deprecated(note = "renamed to `note_send_progress`")]
        pub fn took_some(&mut self, at: Instant) {
            self.note_send_progress(at)
        }
    }

    impl Ticket {
        /// Former name of [`Self::tag`].
        #[deprecated(note = "renamed to `tag`")]
        #[must_use]
        pub fn place(&self) -> u32 {
            self.tag()
        }

        /// Former name of [`Self::set_tag`].
        #[deprecated(note = "renamed to `set_tag`")]
        pub fn set_place(&mut self, place: u32) {
            self.set_tag(place)
        }
    }
}

#[cfg(feature = "uring")]
pub(crate) mod driver {
    use std::sync::Arc;

    use annulus_engine::driver::Completion;

    use crate::driver::{ClientSlots, Connections, Sockets};

    pub use super::connection::*;
    pub use super::connections::*;

    impl Connections {
        /// Former name of [`Self::share_client_slots`].
        #[deprecated(note = "renamed to `share_client_slots`")]
        pub fn share_seats(&mut self, client_slots: Arc<ClientSlots>, refusal_frame: Vec<u8>) {
            self.share_client_slots(client_slots, refusal_frame)
        }
    }

    impl Sockets {
        /// Former name of [`Self::peek_received`].
        #[deprecated(note = "renamed to `peek_received`")]
        pub fn foresee(&self, completions: &[Completion], visit: impl FnMut(&[u8])) {
            self.peek_received(completions, visit)
        }
    }
}

#[cfg(feature = "uring")]
pub(crate) mod connection {
    pub use crate::driver::connection::ClientSlots as Seats;
    pub use crate::driver::connection::ListenerKind as Door;
}

#[cfg(feature = "uring")]
pub(crate) mod connections {
    pub use crate::driver::connections::ListenerTls as DoorTls;
}
