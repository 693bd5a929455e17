package store

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

const (
	linkColumns = `linked_at, current_generation, version, capability, boot_id, image, polled_at, broken_at, probed_at, clock_skew_seconds,
 zone_version, peers_version, shared_error, replica_id, restarted_at`
	selectLinks = `SELECT node_id, ` + linkColumns + ` FROM node_links`
)

var (
	getLinkQuery  = db.Define("links/get", `SELECT `+linkColumns+` FROM node_links WHERE node_id = $1`)
	allLinksQuery = db.Define("links/list", selectLinks)
	linksQuery    = db.DefineLookup("links/of-nodes", selectLinks+` WHERE node_id IN %s`)
	MirrorQuery   = db.Define("mirrors/get", `SELECT reported_at, digest, document FROM node_mirrors WHERE node_id = $1 AND kind = $2`)
)

// WorkLease is how long a replica keeps a webhook or a hook call without renewing its lease.
// With the interval at which the others look for work, it bounds the delay by a frozen replica.
const WorkLease = 8 * time.Second

func scanLink(scan db.Scan) (*api.NodeLink, error) {
	var l api.NodeLink
	var at, polled, broken, probed, restarted int64
	var image string
	err := scan(&at, &l.CurrentGeneration, &l.Version, &l.Capability, &l.BootID, &image, &polled, &broken, &probed,
		&l.ClockSkewSeconds, &l.Shared.Zone, &l.Shared.Peers, &l.Shared.Error, &l.Replica, &restarted)
	l.LastLinked, l.Image, l.Broken = db.FromMicros(at), api.ParseImageRef(image), broken == at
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
	l, err := scanLink(db.WithColumns(scan, &id))
	all[id] = l
	return err
}

// FindLink returns the connection status of a node's agent, or nil if it has never
// connected.
func FindLink(from db.Querier, nodeID string) (*api.NodeLink, error) {
	l, _, err := db.CollectOne(from, getLinkQuery, []any{nodeID}, scanLink)
	return l, err
}

// Keys of the stored apply reports (slots) and of the other documents that agents
// report (mirrors).
const (
	OwnedMirror    = "owned"
	ProfileMirror  = "profile"
	SoftwareMirror = "software" // api.SoftwareSummary
)
