package db

import (
	"context"
	"fmt"
	"math"
	"strings"

	"muster.internal/api"
)

// An ownedType is a type of audit subject that belongs to a node, directly or through the node's machine.
type ownedType struct {
	name string // the subject's prefix, before the slash
	// table and id are the table and column in which the subject's ID is looked up. If they are empty,
	// the subject's ID is itself a value of link.
	table, id string
	link      string // the column that joins table with nodes: node_id or server_uuid
	isWork    bool   // the subject is work that runs on a machine, and not a part of the machine
}

// ownedTypes is the definition of what belongs to a node. Any other subject concerns the whole fleet.
var ownedTypes = []ownedType{
	{"node", "nodes", "node_id", "node_id", false},
	{"disk", "disks", "disk_id", "node_id", false},
	{"placement", "placements", "placement_id", "node_id", true},
	{"rollout", "rollouts", "rollout_id", "node_id", true}, // finds only one of its nodes; see api.Rollout.OnlyOn
	{"registration", "", "", "server_uuid", false},
	{"machine-of", "", "", "server_uuid", false},
	{"condition", "", "", "server_uuid", false},
	{"power", "", "", "server_uuid", false},
	{"machine", "machines", "machine_id", "server_uuid", false},
	{"boot-record", "boot_records", "mac", "server_uuid", false},
	{"expected-machine", "expected_machines", "expected_id", "server_uuid", false},
}

// owner returns two SQL fragments for the subject whose ID is the SQL expression id. from is a FROM
// and WHERE clause that finds the subject's node, as n, unless that node is decommissioned. since is
// the expression for Owner.Since.
func (t ownedType) owner(id string) (from, since string) {
	if t.table != "" {
		id = fmt.Sprintf("(SELECT t.%s FROM %s t WHERE t.%s = %s)", t.link, t.table, t.id, id)
	}
	since = "0"
	if t.link == "server_uuid" {
		since = "n.joined_seq"
	}
	return fmt.Sprintf("FROM nodes n WHERE n.state <> 'decommissioned' AND n.%s = %s", t.link, id), since
}

// ownerQueries holds the query for a subject's Owner, by type of subject. auditWithin is the SQL
// condition for the audit entries that belong to the nodes in LimitedNodes.
var ownerQueries, auditWithin = func() (map[string]*Query, string) {
	queries, within := map[string]*Query{}, "CASE"
	for _, t := range ownedTypes {
		from, since := t.owner("$1")
		queries[t.name] = Define("owner/"+t.name, "SELECT n.node_id, "+since+" "+from)
		prefix := t.name + "/"
		from, _ = t.owner(fmt.Sprintf("substr(audit.subject, %d)", len(prefix)+1))
		within += fmt.Sprintf("\n WHEN substr(audit.subject, 1, %d) = '%s' THEN (SELECT n.node_id %s AND %s <= audit.seq)",
			len(prefix), prefix, from, since)
	}
	return queries, within + " END IN " + LimitedNodes
}()

// An Owner is the node to which an audit subject belongs.
type Owner struct {
	NodeID string // empty if there is none
	// Since is the sequence number from which the subject's audit entries belong to the node. Before
	// that, the machine may have been another team's.
	Since int64
}

// OwnerOf returns the node that an object belongs to. The object is named by its audit subject, such
// as "disk/ID". A node owns itself, whether or not it exists.
func (d *DB) OwnerOf(ctx context.Context, subject string) (Owner, error) {
	subjectType, id, _ := strings.Cut(subject, "/")
	switch {
	case subjectType == "node":
		return Owner{NodeID: id}, nil
	case ownerQueries[subjectType] == nil:
		return Owner{}, nil
	}
	return Load(ctx, d.Read, "finding the node of an object", func(r *ReadTx) (o Owner, err error) {
		_, err = r.Get(ownerQueries[subjectType], []any{id}, &o.NodeID, &o.Since)
		return o, err
	})
}

// neverVisible is the result of FirstVisible for a subject outside the limit.
const neverVisible = math.MaxInt64

// FirstVisible returns the sequence number from which a limited operator may see a subject's audit
// entries, or neverVisible. It returns 0 if ctx has no Limit.
func (d *DB) FirstVisible(ctx context.Context, subject string) (int64, error) {
	limit := LimitOf(ctx)
	if limit == nil {
		return 0, nil
	}
	o, err := d.OwnerOf(ctx, subject)
	if !limit.Allows(o.NodeID) {
		return neverVisible, err
	}
	return o.Since, err
}

// machineSubjectsQuery lists the audit subjects of a machine. Its arguments are the machine's UUID in
// both byte orders.
var machineSubjectsQuery = func() *Query {
	const ofMachine = "server_uuid <> '' AND server_uuid IN ($1, $2)"
	// A BMC can be confirmed before its machine appears. Its subject then has the expected machine's
	// ID.
	parts := []string{"SELECT 'power/' || expected_id FROM expected_machines WHERE " + ofMachine}
	for _, t := range ownedTypes {
		selected := fmt.Sprintf("SELECT '%s/' || ", t.name)
		switch {
		case t.isWork:
		case t.table == "":
			parts = append(parts, selected+"$1", selected+"$2")
		case t.link == "server_uuid":
			parts = append(parts, selected+t.id+" FROM "+t.table+" WHERE "+ofMachine)
		default:
			parts = append(parts, selected+t.id+" FROM "+t.table+" WHERE node_id IN (SELECT node_id FROM nodes WHERE "+ofMachine+")")
		}
	}
	return Define("audit/machine-subjects", strings.Join(parts, "\nUNION "))
}()

// MachineSubjects returns the audit subjects of a machine and of its nodes, disks, NICs and BMC. It
// covers both byte orders of the UUID, because a deleted machine may have registered again with the
// other byte order.
func (d *DB) MachineSubjects(ctx context.Context, uuid string) ([]string, error) {
	return Load(ctx, d.Read, "listing what belongs to a machine", func(r *ReadTx) ([]string, error) {
		return Select[string](r, machineSubjectsQuery, uuid, api.SwapUUID(uuid))
	})
}
