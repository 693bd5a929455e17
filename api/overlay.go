package api

import "time"

// An OverlayMember holds a node's address and key in the overlay, the fleet's WireGuard network.
type OverlayMember struct {
	// Address is the node's address in the overlay. It stays the same for as long as the node
	// exists and the overlay's address range contains it.
	Address string `json:"address"`
	// PublicKey is the node's WireGuard key. It is empty while the other nodes do not have this
	// node as a peer.
	PublicKey string `json:"public_key,omitempty"`
	// Endpoint is the address at which peers reach the node, if it is known.
	Endpoint string `json:"endpoint,omitempty"`
	// KeyAt is when PublicKey last changed from one key to another.
	KeyAt time.Time `json:"key_at,omitzero"`
}

// String describes m for operators. It returns "" if m is nil.
func (m *OverlayMember) String() string {
	switch {
	case m == nil:
		return ""
	case m.PublicKey == "":
		return m.Address + ", reserved; the node is not a peer"
	}
	return m.Address + ", public key " + m.PublicKey
}
