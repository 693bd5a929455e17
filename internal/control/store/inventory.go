package store

import (
	"crypto/sha256"
	"encoding/json"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	newestCollectionQuery = db.Define("collections/newest", `
SELECT number, node_id, source, digest, document FROM collections WHERE server_uuid = $1 ORDER BY number DESC LIMIT 1`)
	// dropCollectionsQuery deletes a machine's hardware snapshots, unless the machine was ever a node. The
	// snapshots are then kept as that node's history.
	dropCollectionsQuery = db.Define("collections/drop", `
DELETE FROM collections WHERE server_uuid = $1 AND NOT EXISTS (SELECT 1 FROM nodes n WHERE n.server_uuid = collections.server_uuid)`)
	dropAcceptancesQuery = db.Define("accepted-differences/drop",
		`DELETE FROM accepted_differences WHERE server_uuid = $1`)
	DropMissingPartsQuery  = db.Define("missing-parts/drop", `DELETE FROM missing_parts WHERE server_uuid = $1`)
	dropDiskLocationsQuery = db.Define("disk-locations/drop", `DELETE FROM disk_locations WHERE server_uuid = $1`)
)

// EncodeHardware returns the JSON encoding of h and its SHA-256 digest. It leaves out h.Settings,
// which SaveSettings stores.
func EncodeHardware(h api.Hardware) (document string, digest []byte, err error) {
	h.Settings = nil
	b, err := json.Marshal(h)
	sum := sha256.Sum256(b)
	return string(b), sum[:], err
}

// Collection is a machine's most recent hardware snapshot.
type Collection struct {
	Number   int64  // 0 if there is none
	NodeID   string // empty if the machine was not a node
	Source   api.CollectionSource
	Digest   []byte
	document string
}

// FindLatestCollection returns a machine's newest hardware snapshot. The result's Number is 0 if the
// machine has none.
func FindLatestCollection(from db.Querier, uuid string) (n Collection, err error) {
	_, err = from.Get(newestCollectionQuery, []any{uuid}, &n.Number, &n.NodeID, &n.Source, &n.Digest, &n.document)
	return n, err
}

// Repeats reports whether a new hardware snapshot with the given node, source and digest would duplicate
// the stored snapshot n. A snapshot from an agent is not a duplicate if n was stored while the machine
// was a different node, because each node needs a snapshot from its own agent.
func (n Collection) Repeats(nodeID string, from api.CollectionSource, digest []byte) bool {
	isOfOtherNode := from == api.SourceHost && n.NodeID != nodeID
	return n.Source == from && ConstantTimeEqual(n.Digest, digest) && !isOfOtherNode
}

// Hardware decodes the stored hardware snapshot.
func (n Collection) Hardware() (h api.Hardware, err error) {
	if n.Number == 0 {
		return h, nil
	}
	err = json.Unmarshal([]byte(n.document), &h)
	return h, err
}

// DiffersOnlyInLinks reports whether a snapshot of the hardware h would duplicate the stored snapshot n,
// apart from the NICs' switch ports and speeds, and the PCIe links of PCI devices.
func (n Collection) DiffersOnlyInLinks(nodeID string, from api.CollectionSource, h api.Hardware) bool {
	if n.Source != from {
		return false
	}
	was, err := n.Hardware()
	if err != nil {
		return false
	}
	if len(was.NICs) != len(h.NICs) || len(was.PCI) != len(h.PCI) {
		return false
	}
	// Copy the stored values of the ignored fields into h, and then compare the digests.
	h.NICs, h.PCI = slices.Clone(h.NICs), slices.Clone(h.PCI)
	for i := range h.NICs {
		h.NICs[i].Neighbor, h.NICs[i].SpeedMbps = was.NICs[i].Neighbor, was.NICs[i].SpeedMbps
	}
	for i := range h.PCI {
		h.PCI[i].Link, h.PCI[i].MaxLink = was.PCI[i].Link, was.PCI[i].MaxLink
	}
	_, digest, err := EncodeHardware(h)
	return err == nil && n.Repeats(nodeID, from, digest)
}
