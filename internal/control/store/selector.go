package store

import (
	"cmp"
	"encoding/json"
	"fmt"
	"iter"
	"maps"
	"slices"
	"sync"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
)

var (
	nodeAttributesQuery = db.Define("nodes/attributes", `
SELECT n.node_id, n.server_uuid, n.labels, n.hostname, n.policy, n.state, COALESCE(r.state, ''), COALESCE(r.enrollment_method, ''),
 COALESCE(r.manufacturer, ''), COALESCE(r.product, ''), COALESCE(r.serial, ''), COALESCE(r.macs, '[]'), COALESCE(x.server_uuid, ''),
 COALESCE(l.image, ''), COALESCE(l.boot_id, ''), COALESCE(m.document, '{}')
FROM nodes n LEFT JOIN registrations r ON r.server_uuid = n.server_uuid LEFT JOIN tombstones x ON x.server_uuid = n.server_uuid
 LEFT JOIN node_links l ON l.node_id = n.node_id
 LEFT JOIN node_mirrors m ON m.node_id = n.node_id AND m.kind = 'software' ORDER BY n.node_id`)
	diskAttributesQuery = db.Define("disks/attributes", `SELECT `+DiskColumns+` FROM disks ORDER BY disk_id`)
	bootAttributesQuery = db.Define("boot-records/attributes", `SELECT `+BootRecordColumns+` FROM boot_records ORDER BY mac`)
)

// OfLimitedMachines is the SQL condition that a row's server_uuid is that of a machine that the caller may
// see, for an operator who is restricted to certain nodes. Lists use it as their db.List.Within.
const OfLimitedMachines = "server_uuid IN (SELECT n.server_uuid FROM nodes n WHERE n.node_id IN " + db.LimitedNodes + ")"

// NodeReference and ModuleReference let a list report that its filter names a node or module that does
// not exist.
var (
	NodeReference = &db.Reference{Missing: "there is no node with the ID %.70q; IDs: %s",
		Exists: db.Define("nodes/exists", `SELECT 1 FROM nodes WHERE node_id = $1`),
		List:   db.Define("nodes/ids", `SELECT node_id FROM nodes ORDER BY node_id LIMIT 100`)}
	ModuleReference = &db.Reference{Missing: "there is no module %.70q; modules: %s",
		Exists: db.Define("modules/exists", `SELECT 1 FROM modules WHERE name = $1 LIMIT 1`),
		List:   db.Define("modules/names", `SELECT DISTINCT name FROM modules ORDER BY name LIMIT 100`)}
)

// SelectNodes reports, by node ID, whether each node matches a selector. It returns nil if the
// selector is empty. A selector that uses an unknown label or name is an error, because that is
// probably a typo.
func SelectNodes(from db.Querier, selector string) (map[string]bool, error) {
	if selector == "" {
		return nil, nil
	}
	nodes, err := findSelectableNodes(from, selector)
	if err != nil {
		return nil, err
	}
	all := nodes.attributes()
	s, err := parseSelector(api.MachineSelectorKeys, selector, maps.Values(all))
	if err != nil {
		return nil, err
	}
	return matchEach(s, all), nil
}

// MatchNodes is SelectNodes for a stored selector, which was checked when it was stored. It accepts a
// label or name that no node has any longer, and still applies the rest of the selector.
func MatchNodes(from db.Querier, selector string) (map[string]bool, error) {
	if selector == "" {
		return nil, nil
	}
	s, err := api.ParseSelector(selector)
	if err != nil {
		return nil, err
	}
	nodes, err := findSelectableNodes(from, selector)
	if err != nil {
		return nil, err
	}
	return matchEach(s, nodes.attributes()), nil
}

// SelectDisks reports, by disk ID, whether each adopted disk (one that muster manages) matches a
// selector. It treats an empty selector and unknown labels as SelectNodes does.
func SelectDisks(from db.Querier, selector string) (map[string]bool, error) {
	if selector == "" {
		return nil, nil
	}
	matches, disks, err := DiskMatcher(from, selector)
	if err != nil {
		return nil, err
	}
	selected := map[string]bool{}
	for _, d := range disks {
		selected[d.ID] = matches(d)
	}
	return selected, nil
}

// DiskMatcher returns a function that reports whether a disk matches a selector. The function also
// accepts disks that muster has not adopted (does not manage). DiskMatcher also returns the adopted
// disks, which it has read to check the selector for unknown labels.
func DiskMatcher(from db.Querier, selector string) (matches func(api.NodeDisk) bool, adopted []api.NodeDisk, err error) {
	nodes, err := findSelectableNodes(from, selector)
	if err != nil {
		return nil, nil, err
	}
	if adopted, err = db.Collect(from, diskAttributesQuery, nil, ScanNodeDisk); err != nil {
		return nil, nil, err
	}
	limit := db.LimitOfRead(from)
	adopted = slices.DeleteFunc(adopted, func(d api.NodeDisk) bool { return !limit.Allows(d.NodeID) })
	machines := nodes.attributes()
	var known []api.Attributes
	for _, d := range adopted {
		known = append(known, d.Attributes(machines[d.NodeID]))
	}
	// Add an empty disk for each machine, so that the name and labels of a machine without disks are not
	// rejected as unknown.
	for _, m := range machines {
		known = append(known, api.NodeDisk{}.Attributes(m))
	}
	s, err := parseSelector(api.DiskSelectorKeys, selector, slices.Values(known))
	if err != nil {
		return nil, nil, err
	}
	return func(d api.NodeDisk) bool { return s.Matches(d.Attributes(machines[d.NodeID])) }, adopted, nil
}

// SelectBootRecords is like SelectNodes for boot records, by their MAC addresses.
func SelectBootRecords(from db.Querier, selector string) (map[string]bool, error) {
	if selector == "" {
		return nil, nil
	}
	nodes, err := findSelectableNodes(from, selector)
	if err != nil {
		return nil, err
	}
	records, err := FindBootRecords(from, bootAttributesQuery)
	if err != nil {
		return nil, err
	}
	var known []api.Attributes
	machines := map[string]*selectableNode{} // by server UUID: the live node, or else the newest
	for _, n := range nodes {
		// Add an empty record for each machine, so that the name and labels of a machine without boot
		// records are not rejected as unknown.
		known = append(known, api.BootRecord{}.Attributes(n.attributes()))
		other := machines[n.ServerUUID]
		if n.Registration != "" && (other == nil || other.NodeState == api.NodeDecommissioned) {
			machines[n.ServerUUID] = n
		}
	}
	all := map[string]api.Attributes{}
	for _, r := range records {
		if m := machines[r.ServerUUID]; m != nil {
			all[r.MAC] = r.Attributes(m.attributes())
		} else if db.LimitOfRead(from) == nil { // an operator restricted to certain nodes sees no other records
			all[r.MAC] = r.Attributes(api.Attributes{})
		}
	}
	s, err := parseSelector(api.BootSelectorKeys, selector, slices.Values(slices.AppendSeq(known, maps.Values(all))))
	if err != nil {
		return nil, err
	}
	return matchEach(s, all), nil
}

// parseSelector parses a selector and checks it against the attributes of all objects, as keys.Parse
// does. If the selector fails because it uses the key "status", which is supported only when listing
// machines, the error says what to use instead.
func parseSelector(keys api.SelectorKeys, selector string, all iter.Seq[api.Attributes]) (api.Selector, error) {
	s, err := keys.Parse(selector, all)
	if err == nil {
		return s, nil
	}
	if !s.Mentions("status") {
		return s, err
	}
	if _, statusErr := keys.Parse("status", all); statusErr == nil {
		return s, err // status is the name of a label, so the error has another cause
	}
	return s, api.Invalid("selector", "a machine's status cannot be selected here; use a state behind it, "+
		"such as registration=awaiting_setup, policy=no_provision (cordoned) or policy=quiesce (drained); see muster machine ls -o wide")
}

func matchEach(s api.Selector, all map[string]api.Attributes) map[string]bool {
	matches := map[string]bool{}
	for id, a := range all {
		matches[id] = s.Matches(a)
	}
	return matches
}

// A selectableNode has the fields of a node's view that selectors match. It is read from the database,
// because the views in the status cache may be stale.
type selectableNode struct {
	api.MachineView
	macs     string // a JSON array
	software func() *api.SoftwareSummary
}

func (n *selectableNode) attributes() api.Attributes { return n.Attributes(n.software) }

type selectableNodes []*selectableNode

// attributes returns the attributes of each node, by its ID.
func (all selectableNodes) attributes() map[string]api.Attributes {
	byID := make(map[string]api.Attributes, len(all))
	for _, n := range all {
		byID[n.NodeID] = n.attributes()
	}
	return byID
}

// findSelectableNodes returns the nodes, oldest first, with the fields that the selector needs. If the
// operator is restricted to certain nodes (see db.Limit), it omits the others, so that no error about
// the selector reveals them.
func findSelectableNodes(from db.Querier, selector string) (selectableNodes, error) {
	s, err := api.ParseSelector(selector)
	if err != nil {
		return nil, err
	}
	all, err := db.Collect(from, nodeAttributesQuery, nil, scanSelectableNode)
	if err != nil {
		return nil, err
	}
	limit := db.LimitOfRead(from)
	all = slices.DeleteFunc(all, func(n *selectableNode) bool { return !limit.Allows(n.NodeID) })
	if s.Mentions("firmware", "bios_version", "bmc_version") {
		if err := selectableNodes(all).addFirmware(from); err != nil {
			return nil, err
		}
	}
	if s.Mentions("drift") {
		if err := selectableNodes(all).addDrift(from); err != nil {
			return nil, err
		}
	}
	if !s.Mentions("boot", "mode") {
		return all, nil
	}
	return all, selectableNodes(all).addBoots(from)
}

// addFirmware sets each node's Firmware from its machine's newest inventory.
func (all selectableNodes) addFirmware(from db.Querier) error {
	for _, n := range all {
		c, err := FindLatestCollection(from, n.ServerUUID)
		if err != nil {
			return err
		}
		h, err := c.Hardware()
		if err != nil {
			return fmt.Errorf("inventory of %s: %w", n.ServerUUID, err)
		}
		n.Firmware = inventory.FirmwareOf(h)
	}
	return nil
}

// addDrift sets the Drift of the nodes that are in the fleet.
func (all selectableNodes) addDrift(from db.Querier) error {
	drift, err := FindDrift(from)
	for _, n := range all {
		if n.NodeState != api.NodeDecommissioned && n.NodePolicy != api.PolicyExpunged {
			n.Drift = drift[n.NodeID]
		}
	}
	return err
}

func scanSelectableNode(scan db.Scan) (*selectableNode, error) {
	n := new(selectableNode)
	var labels, hostname, tombstone, image, bootID, software string
	err := scan(&n.NodeID, &n.ServerUUID, &labels, &hostname, &n.NodePolicy, &n.NodeState, &n.Registration, &n.EnrolledBy,
		&n.Vendor, &n.Product, &n.Serial, &n.macs, &tombstone, &image, &bootID, &software)
	if err != nil {
		return nil, err
	}
	n.Name, n.Expunged = cmp.Or(hostname, n.Serial, n.ServerUUID), tombstone != ""
	if n.NodeState != api.NodeDecommissioned {
		n.RunningImage = api.ParseImageRef(image).Name
	}
	n.software = sync.OnceValue(func() *api.SoftwareSummary { // decoded on demand, because few selectors need it
		if n.NodeState == api.NodeDecommissioned || n.NodePolicy == api.PolicyExpunged {
			return nil
		}
		s := new(api.SoftwareSummary)
		_ = json.Unmarshal([]byte(software), s) // after an error, selectors see an empty summary
		return s.InBoot(bootID)
	})
	if labels == "" {
		return n, nil
	}
	return n, json.Unmarshal([]byte(labels), &n.Labels)
}

// addBoots sets each node's Boots to the one boot record that selectors look at: the machine's first
// enrolled record, or else its record with the lowest MAC address.
func (all selectableNodes) addBoots(from db.Querier) error {
	byUUID, byMAC := map[string][]*selectableNode{}, map[string][]*selectableNode{}
	for _, n := range all {
		var macs []string
		if err := json.Unmarshal([]byte(n.macs), &macs); err != nil {
			return err
		}
		byUUID[n.ServerUUID] = append(byUUID[n.ServerUUID], n)
		for _, mac := range macs {
			byMAC[mac] = append(byMAC[mac], n)
		}
	}
	records, err := FindBootRecords(from, bootAttributesQuery)
	if err != nil {
		return err
	}
	for _, r := range records {
		owners := byMAC[r.MAC]
		if r.ServerUUID != "" {
			owners = byUUID[r.ServerUUID]
		}
		for _, n := range owners {
			if len(n.Boots) == 0 || (r.State == api.Enrolled && n.Boots[0].State != api.Enrolled) {
				n.Boots = []api.BootSummary{{MAC: r.MAC, State: r.State, Mode: r.Mode}}
			}
		}
	}
	return nil
}
