package agent

import (
	"cmp"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// A GuestReader returns the status of a placement's virtual machine, or nil if that is unknown.
type GuestReader func(name, placement string) *resource.GuestStatus

// DigestsToSend returns the digests of the node's declaration if the control plane needs them, and
// otherwise nil. After a restore of its database, the control plane holds a node (it sends the node no
// declarations) and compares these digests with its own records.
//
// p is the error with which the control plane refused a poll. sentDigests has the digests that this
// process has already sent during the hold, or is nil. The argument peers is the version of the node's
// copy of the overlay network's peer list.
func (h PersistedState) DigestsToSend(p *api.Problem, sentDigests map[string]string, peers api.SharedVersion, guest GuestReader) map[string]string {
	if p.Type != api.TypeHeld {
		return nil
	}
	d := *cmp.Or(h.Sent(), &resource.Declaration{})
	d.Resources = slices.Clone(d.Resources)
	for _, w := range d.Workloads {
		for _, ref := range w.Resources {
			r := d.Find(ref)
			if r == nil || r.VM == nil || r.VM.Migration == nil {
				continue
			}
			// Two agents continue a migration even if the restored database has no record of it, so the
			// declaration does not tell which node has the guest. If the guest is on the other node, the
			// digests describe it as stopped here. While its location is unknown or it is still being
			// copied, no digests are sent.
			status := guest(r.VM.Name, w.ID)
			if status == nil || isSending(r.VM.Migration, status) {
				return nil
			}
			r.Stopped = r.Stopped || isElsewhere(r.VM.Migration, status)
		}
	}
	digests := d.Digests()
	if peers.Digest != "" {
		digests[resource.SharedPeers] = peers.Digest
	}
	if p.State == api.HeldUncompared || !maps.Equal(digests, sentDigests) {
		return digests
	}
	return nil
}

// isSending reports whether this node is the source of a migration that is copying the guest.
func isSending(m *resource.Migration, s *resource.GuestStatus) bool {
	return m.Role == resource.MigrationSource && m.Action == resource.MigrationStart && s.Step == resource.MigrationCopying
}

// isElsewhere reports whether the other node of a migration has the guest. On the source, that means
// that the guest has left. On the destination, it means that the guest is neither here nor arriving.
func isElsewhere(m *resource.Migration, s *resource.GuestStatus) bool {
	if m.Role == resource.MigrationSource {
		return s.Step == resource.MigrationGivenUp || s.Step == resource.MigrationReleased || s.Step == resource.MigrationDone
	}
	// A running guest is here even if the migration failed, because it may have been booted here since.
	if s.State == resource.GuestRunning {
		return false
	}
	return s.Step == "" || s.Step == resource.MigrationPrepared || s.Step == resource.MigrationFailed
}
