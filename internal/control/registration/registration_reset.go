package registration

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

// resetFates lists what a row in another table means for the preview of a reset. The argument of a query is
// the node's ID if ofNode is set, and otherwise the machine's UUID.
var resetFates = []struct {
	exists       *db.Query
	ofNode, lost bool
	phrase       string
}{
	{db.Define("reset/bmc", `SELECT 1 FROM bmcs WHERE server_uuid = $1 AND server_uuid <> ''`), false, false, "its BMC"},
	{db.Define("reset/ownership", `SELECT 1 FROM machine_ownership WHERE server_uuid = $1`), false, false, "its ownership"},
	{db.Define("reset/differences", `SELECT 1 FROM accepted_differences WHERE server_uuid = $1 LIMIT 1`),
		false, false, "its acknowledged differences"},
	{db.Define("reset/burn-in", `SELECT 1 FROM burn_ins WHERE server_uuid = $1`), false, true, "the result of its burn-in"},
	{db.Define("reset/acknowledged", `SELECT 1 FROM conditions WHERE server_uuid = $1 AND acknowledged_by <> '' LIMIT 1`),
		false, true, "the acknowledgments of its conditions"},
	{db.Define("reset/grants", `SELECT 1 FROM grants WHERE node_id = $1 AND state IN ('wanted', 'live') LIMIT 1`),
		true, true, "its accounts at providers"},
	{db.Define("reset/key-holder", `SELECT 1 FROM key_holders WHERE node_id = $1 AND state <> 'released'`),
		true, true, "its access to the master key"},
}

// DescribeReset returns what a factory reset does to everything that operators have recorded about a machine.
func (s *Service) DescribeReset(from db.Querier, m *store.Machine) (p api.ResetPlan, err error) {
	if p.Offered, err = describeOffered(from, m); err != nil {
		return p, err
	}
	for _, r := range m.BootRecords {
		if r.ServerUUID == m.UUID && r.Address != "" {
			p.Kept = append(p.Kept, "the boot settings of NIC "+r.MAC+", with the address "+r.Address)
		}
	}
	if m.HasLiveNode() {
		if p.Lost, err = s.describeLostWithNode(from, m); err != nil {
			return p, err
		}
	}
	password, err := netboot.FindRootPassword(from, m.UUID)
	if err != nil {
		return p, err
	}
	if password != nil {
		p.Lost = append(p.Lost, "its root password")
	}
	for _, fate := range resetFates {
		key := m.UUID
		if fate.ofNode {
			key = m.Node.ID
		}
		found, err := from.Get(fate.exists, []any{key}, new(int))
		switch {
		case err != nil:
			return p, err
		case found && fate.lost:
			p.Lost = append(p.Lost, fate.phrase)
		case found:
			p.Kept = append(p.Kept, fate.phrase)
		}
	}
	return p, nil
}

func describeOffered(from db.Querier, m *store.Machine) (offered []string, err error) {
	kept := m.Kept
	if m.HasLiveNode() {
		kept = api.Kept{Hostname: m.Node.Hostname, Labels: m.Node.Labels}
	}
	if !kept.IsZero() {
		offered = append(offered, "the name "+kept.Hostname)
	}
	if len(kept.Labels) > 0 {
		offered = append(offered, "the labels "+inventory.LabelText(kept.Labels))
	}
	h, err := store.FindHardware(from, store.HardwareByUUIDQuery, m.UUID)
	if err != nil {
		return nil, err
	}
	if h != nil && h.Note != "" {
		offered = append(offered, "its note")
	}
	return offered, nil
}

// describeLostWithNode names the settings that belong to the installed system, and end with it.
func (s *Service) describeLostWithNode(from db.Querier, m *store.Machine) (lost []string, err error) {
	own, err := store.FindOwnDeclaration(from, m.Node.ID)
	if err != nil {
		return nil, err
	}
	// One that cannot be read is lost too, and must not prevent the reset.
	if declared, unreadable := s.OpenOwn(own); unreadable != nil || len(declared.Resources) > 0 {
		lost = append(lost, "its own resources (muster machine config show "+cmp.Or(m.Node.Hostname, m.Node.ID)+" prints them until then)")
	}
	disks, err := db.Select[string](from, diskLabelsQuery, m.Node.ID)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(disks, func(labels string) bool { return labels != "{}" }) {
		lost = append(lost, "the labels of its disks")
	}
	if m.Node.Reservoir != (module.Capacity{}) {
		lost = append(lost, "its reserved capacity")
	}
	if m.Node.Policy == api.PolicyNoProvision || m.Node.Policy == api.PolicyQuiesce {
		lost = append(lost, "its cordon")
	}
	if m.Registration.Install() != nil {
		return append(lost, "the network file, SSH keys and user data of its cloud image"), nil
	}
	for _, r := range m.BootRecords {
		if r.ServerUUID == m.UUID && r.AssignedImage != nil {
			return append(lost, "its assignment to the image "+r.AssignedImage.Name), nil
		}
	}
	return lost, nil
}

var diskLabelsQuery = db.Define("reset/disk-labels", `SELECT labels FROM disks WHERE node_id = $1 AND state <> 'decommissioned'`)
