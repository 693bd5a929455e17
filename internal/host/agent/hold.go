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

// DigestsToSend returns what a held node must tell the control plane about its declaration after the
// refusal p, or nil. sent is what this process has sent during the hold, if anything. peers is
// the version of the node's copy of the overlay's peers.
//
// The two agents carry on with a migration that the database has lost, so the declaration alone does not
// say which has the guest. One that is elsewhere is described as stopped, and a source describes nothing
// while it is sending.
func (h PersistedState) DigestsToSend(p *api.Problem, sent map[string]string, peers api.SharedVersion, guest GuestReader) map[string]string {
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
			s := guest(r.VM.Name, w.ID)
			if s == nil || isSending(r.VM.Migration, s) {
				return nil
			}
			r.Stopped = r.Stopped || isElsewhere(r.VM.Migration, s)
		}
	}
	digests := d.Digests()
	if peers.Digest != "" {
		digests[resource.SharedPeers] = peers.Digest
	}
	if p.State == api.HeldUncompared || !maps.Equal(digests, sent) {
		return digests
	}
	return nil
}

func isSending(m *resource.Migration, s *resource.GuestStatus) bool {
	return m.Role == resource.MigrationSource && m.Action == resource.MigrationStart && s.Step == resource.MigrationCopying
}

// isElsewhere reports whether the guest has left the source, or is not on its way to the destination.
func isElsewhere(m *resource.Migration, s *resource.GuestStatus) bool {
	if m.Role == resource.MigrationSource {
		return s.Step == resource.MigrationGivenUp || s.Step == resource.MigrationReleased || s.Step == resource.MigrationDone
	}
	if s.State == resource.GuestRunning { // also if it was booted after a failed attempt
		return false
	}
	return s.Step == "" || s.Step == resource.MigrationPrepared || s.Step == resource.MigrationFailed
}
