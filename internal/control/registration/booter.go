package registration

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// Audit actions for adding a booter and for changing its networks.
const (
	ActionAddBooter         = "add_booter"
	ActionSetBooterNetworks = "set_booter_networks"
)

var (
	addBooterQuery = db.Define("booters/add", `
INSERT INTO booters (name, key_id, enroll_key_id, networks, networks_seq) VALUES ($1, $2, $3, $4, $5)`)
	booterStateQuery = db.Define("booters/state", `SELECT document, feed_seq, last_seen FROM booters WHERE name = $1`)
	dropBooterQuery  = db.Define("booters/drop", `DELETE FROM booters WHERE name = $1`)
)

// AddBooter creates a booter that serves the given networks. It returns the booter's two API keys: one
// for its own requests, and one with which it enrolls machines.
func AddBooter(t *store.Tx, name string, networks []string) (keys api.BooterKeys, err error) {
	other, err := store.FindBooter(t, name)
	if err != nil {
		return keys, err
	}
	if other != nil {
		return keys, api.Problemf(api.CodeConflict, "a booter named %s has joined already; if this server replaces it, "+
			"run muster boot booter rm %[1]s as an admin, and use the token again; otherwise change this server's host name", name)
	}
	key, err := auth.AddKey(t, api.CreateKeyRequest{Scope: api.ScopeBooter, Comment: "booter " + name})
	if err != nil {
		return keys, err
	}
	enroll, err := auth.AddKey(t, api.CreateKeyRequest{Scope: api.ScopeURenroll, Comment: "booter " + name})
	if err != nil {
		return keys, err
	}
	seq, err := t.Audit(ActionAddBooter, "booter/"+name, db.Detail{"networks": networks, "key": key.ID, "enroll_key": enroll.ID})
	if err != nil {
		return keys, err
	}
	_, err = t.Exec(addBooterQuery, name, key.ID, enroll.ID, encodeNetworks(networks), seq)
	return api.BooterKeys{Booter: key.Secret, Enroll: enroll.Secret}, err
}

func encodeNetworks(names []string) string {
	encoded, _ := json.Marshal(names) // strings always encode
	return string(encoded)
}

// chooseNetworks validates the names of the networks that an admin chose for a booter, and returns them
// sorted. If none was chosen and the boot policy has only one network, that network is used. The
// argument current lists the networks that the booter has now, which are accepted even if the policy no
// longer has them.
func chooseNetworks(t *store.Tx, chosen, current []string) ([]string, error) {
	policy, err := store.FindBootPolicy(t)
	if err != nil {
		return nil, err
	}
	var known []string
	for _, n := range policy.Networks {
		known = append(known, n.Name)
	}
	if len(chosen) == 0 && len(known) > 1 {
		return nil, api.Invalid("networks", "choose the networks that the booter serves, relayed ones included; "+
			"the boot policy has %s", api.JoinList(known))
	}
	if len(chosen) == 0 {
		return known, nil
	}
	for _, name := range chosen {
		if !slices.Contains(known, name) && !slices.Contains(current, name) {
			return nil, api.Problemf(api.CodeNotFound, "the boot policy has no network %.64q; muster boot policy show lists them", name)
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(chosen))), nil
}

func loadBooter(t *store.Tx, name string) (*store.Booter, error) {
	b, err := store.FindBooter(t, name)
	if err != nil {
		return nil, err
	}
	if b == nil {
		return nil, api.Problemf(api.CodeNotFound, "there is no booter %s; \"muster boot booter ls\" lists them", name)
	}
	return b, nil
}

func (op Operations) SetBooterNetworks(ctx context.Context, name string, n api.BooterNetworks) error {
	return op.Write(ctx, "setting a booter's networks", op.Now(), op.by, func(t *store.Tx) error {
		b, err := loadBooter(t, name)
		if err != nil {
			return err
		}
		if len(n.Networks) == 0 {
			return api.Invalid("networks", "a booter needs at least one network; to retire it, run muster boot booter rm %s", name)
		}
		networks, err := chooseNetworks(t, n.Networks, b.Networks)
		if err != nil {
			return err
		}
		return PutBooterNetworks(t, b, networks)
	})
}

// PutBooterNetworks replaces a booter's networks and audits that. It does nothing if they are unchanged.
func PutBooterNetworks(t *store.Tx, b *store.Booter, networks []string) error {
	if slices.Equal(b.Networks, networks) {
		return nil
	}
	seq, err := t.Audit(ActionSetBooterNetworks, "booter/"+b.Name, db.Detail{"was": b.Networks, "networks": networks})
	if err != nil {
		return err
	}
	return t.SaveBooterNetworks(b.Name, networks, seq)
}

// A booterState is what a booter last reported.
type booterState struct {
	mayRun   bool      // it has reported, and its last report did not announce a shutdown
	followed int64     // its position in the feed of changes that booters poll
	seen     time.Time // its last report or poll; zero if it has never reported
}

func findBooterState(t *store.Tx, name string) (s booterState, err error) {
	var document string
	var last time.Time
	if _, err := t.Get(booterStateQuery, []any{name}, &document, &s.followed, &last); err != nil {
		return s, err
	}
	if document == "" {
		return s, nil
	}
	var status api.BooterStatus
	if err := json.Unmarshal([]byte(document), &status); err != nil {
		return s, fmt.Errorf("decoding the status of booter %s: %w", name, err)
	}
	s.mayRun, s.seen = !status.Stopped, last
	// This replica may have seen a poll that is newer than the time in the database.
	if p, ok := t.Store.Seen.BooterPosition(name); ok && p.At.After(s.seen) {
		s.seen = p.At
	}
	return s, nil
}

// RemoveBooter removes a booter that no longer runs. It refuses to remove a running booter, which would
// go on serving outdated boot records from memory while the control plane would no longer wait for it
// to confirm changes.
func (op Operations) RemoveBooter(ctx context.Context, name string) error {
	return op.DeleteBooter(ctx, op.Now(), op.by, name, op.History.ServingSince())
}

// DeleteBooter is RemoveBooter with explicit times. servingSince is when this replica began to accept
// requests; a booter's silence before that says nothing about whether it runs.
func (s *Service) DeleteBooter(ctx context.Context, now time.Time, by api.Caller, name string, servingSince time.Time) error {
	return s.Write(ctx, "removing a booter", now, by, func(t *store.Tx) error {
		b, err := loadBooter(t, name)
		if err != nil {
			return err
		}
		state, err := findBooterState(t, name)
		if err != nil {
			return err
		}
		uptime, silence := now.Sub(servingSince), now.Sub(state.seen)
		if !state.seen.IsZero() && uptime < api.BooterSilence {
			return api.Problemf(api.CodeConflict, "cannot remove a booter yet: the control plane has been up for only %s and needs %s "+
				"to learn which booters are still running; retry then", uptime.Round(time.Second), api.BooterSilence)
		}
		if state.mayRun && silence < api.BooterSilence {
			p := api.Problemf(api.CodeConflict, "cannot remove booter %s: it last reported %s ago. Stop it and make sure nothing restarts it; "+
				"it can be removed once it has reported its shutdown or been silent for %s. If you cannot trust it, run muster auth key revoke %s",
				name, silence.Round(time.Second), api.BooterSilence, b.KeyID)
			p.State = "reporting"
			return p
		}
		return EndBooter(t, b)
	})
}

// EndBooter deletes a booter; every way of removing a booter goes through it. It revokes both of the
// booter's keys, and deletes the machines and NICs that the booter reported and no operator has accepted.
func EndBooter(t *store.Tx, b *store.Booter) error {
	state, err := findBooterState(t, b.Name)
	if err != nil {
		return err
	}
	if err := auth.DropKey(t, b.KeyID, api.ScopeBooter); err != nil {
		return err
	}
	if err := auth.DropKey(t, b.EnrollKeyID, api.ScopeURenroll); err != nil {
		return err
	}
	// The machines are deleted first, because WithdrawReports keeps the boot record of a NIC that a known
	// machine has. A machine that awaits approval is recorded against the key that reported it.
	reported, err := t.ChargedToKey(b.EnrollKeyID)
	if err != nil {
		return err
	}
	for _, id := range reported {
		if err := withdrawMachine(t, id, b.Name); err != nil {
			return err
		}
	}
	sessions, nics, err := netboot.WithdrawReports(t, b.Name)
	if err != nil {
		return err
	}
	detail := db.Detail{"last_seen": state.seen, "followed": state.followed, "sessions_lost": sessions, "nics_withdrawn": nics}
	if _, err := t.Audit("remove_booter", "booter/"+b.Name, detail); err != nil {
		return err
	}
	t.Store.Seen.DeleteBooter(b.Name) // if the transaction fails, the booter's next poll restores its position
	return t.UpdateOne(dropBooterQuery, b.Name)
}

// withdrawMachine deletes a machine that a removed booter reported, as if it had expired. id is the
// machine ID of a conflicting machine, or the UUID of one that waits for approval. A machine that the
// lifecycle rules do not let expire, such as a former node, stays.
func withdrawMachine(t *store.Tx, id, booter string) error {
	reason := "booter " + booter + ", which reported it, was removed"
	hw, err := store.FindHardware(t, store.HardwareByIDQuery, id)
	if err != nil {
		return err
	}
	if hw != nil && hw.State == api.MachineConflict {
		detail := db.Detail{"uuid": hw.UUID, "mac": hw.BootMAC, "reason": reason}
		if _, err := t.Audit(string(lifecycle.ExpireConflict), store.MachineSubject(id), detail); err != nil {
			return err
		}
		return deleteConflict(t, hw)
	}
	r, err := store.FindRegistration(t, id)
	if err != nil {
		return err
	}
	if r == nil {
		return nil // id was a conflicting machine, which was deleted together with the machine it conflicted with
	}
	m, err := t.LoadMachine(id)
	if err != nil {
		return err
	}
	facts := lifecycle.Facts{Overdue: true}
	if _, _, refusal := m.Transition(lifecycle.ExpireRegistration, facts); refusal != nil {
		return nil
	}
	return t.EndWithReason(m, lifecycle.ExpireRegistration, facts, reason)
}
