package store

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

const (
	// LinkColumns are the columns of node_links that ScanLink reads.
	LinkColumns = `linked_at, current_generation, version, capability, boot_id, image, polled_at, broken_at, probed_at, clock_skew_seconds,
 zone_version, peers_version, shared_error, replica_id, restarted_at`
	selectLinks = `SELECT node_id, ` + LinkColumns + ` FROM node_links`
)

var (
	getLinkQuery  = db.Define("links/get", `SELECT `+LinkColumns+` FROM node_links WHERE node_id = $1`)
	allLinksQuery = db.Define("links/list", selectLinks)
	linksQuery    = db.DefineLookup("links/of-nodes", selectLinks+` WHERE node_id IN %s`)
	MirrorQuery   = db.Define("mirrors/get", `SELECT reported_at, digest, document FROM node_mirrors WHERE node_id = $1 AND kind = $2`)
	// MirrorDigestQuery reads the digest of a document that an agent has reported. Documents can be large,
	// so the digest alone is used to detect that an agent has sent the same one again.
	MirrorDigestQuery = db.Define("mirrors/digest", `SELECT digest FROM node_mirrors WHERE node_id = $1 AND kind = $2`)
	PutMirrorQuery    = db.Define("mirrors/put", `
INSERT INTO node_mirrors (node_id, kind, reported_at, digest, document, outline) VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (node_id, kind) DO UPDATE SET
 reported_at = excluded.reported_at, digest = excluded.digest, document = excluded.document, outline = excluded.outline`)
)

// WorkLease is how long a webhook delivery or a hook call stays reserved for the replica of musterd that
// took it, unless that replica renews the reservation. A frozen replica delays such work by at most this
// time, plus the interval at which the other replicas look for work.
const WorkLease = 8 * time.Second

// ScanLink reads a row of LinkColumns, in which 0 stands for a time that is not set.
func ScanLink(scan db.Scan) (*api.NodeLink, error) {
	var l api.NodeLink
	var at, polled, broken, probed, restarted int64
	var image string
	err := scan(&at, &l.CurrentGeneration, &l.Version, &l.Capability, &l.BootID, &image, &polled, &broken, &probed,
		&l.ClockSkewSeconds, &l.Shared.Zone, &l.Shared.Peers, &l.Shared.Error, &l.Replica, &restarted)
	l.LastLinked = db.FromMicros(at)
	l.Image = api.ParseImageRef(image)
	l.Broken = broken == at // the agent was last heard of when the connection of its long poll closed
	if polled != 0 {
		l.PolledAt = db.FromMicros(polled)
	}
	if probed != 0 {
		l.ProbedAt = db.FromMicros(probed)
	}
	if restarted != 0 {
		l.RestartedAt = db.FromMicros(restarted)
	}
	return &l, err
}

// FindLinks returns the connection status of every node whose agent has ever connected.
func FindLinks(from db.Querier) (map[string]*api.NodeLink, error) {
	all := linksByNode{}
	return all, from.Each(allLinksQuery, nil, all.add)
}

// FindLinksOf is like FindLinks for the nodes with these IDs.
func FindLinksOf(from *db.ReadTx, nodeIDs []any) (map[string]*api.NodeLink, error) {
	all := linksByNode{}
	return all, from.EachBatch(linksQuery, nodeIDs, all.add)
}

type linksByNode map[string]*api.NodeLink

func (all linksByNode) add(scan db.Scan) error {
	var id string
	l, err := ScanLink(db.WithColumns(scan, &id))
	all[id] = l
	return err
}

// FindLink returns the connection status of a node's agent, or nil if it has never
// connected.
func FindLink(from db.Querier, nodeID string) (*api.NodeLink, error) {
	l, _, err := db.CollectOne(from, getLinkQuery, []any{nodeID}, ScanLink)
	return l, err
}

// The kinds of documents that agents report and that the table node_mirrors stores.
const (
	OwnedMirror    = "owned"    // the agent's list of the resources that it manages
	HealthMirror   = "health"   // the health of the node's placements, as a list of api.PlacementHealth
	ProfileMirror  = "profile"  // api.Profile
	SoftwareMirror = "software" // api.SoftwareSummary
)
