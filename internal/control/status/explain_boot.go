package status

import (
	"context"
	"errors"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/explain"
)

// ExplainBoot collects what is known about a NIC and explains why it boots or does not.
func (s *Service) ExplainBoot(ctx context.Context, mac string) (api.BootExplanation, error) {
	e := explain.Evidence{Now: s.Now().UTC()}
	var err error
	if e.Record, err = s.netboot.BootRecord(ctx, mac); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Policy, err = s.netboot.BootPolicy(ctx); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Traces, err = s.netboot.Traces(ctx, mac); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Booters, err = s.netboot.Booters(ctx); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Head, err = s.ChangeHead(ctx); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Machine, err = s.registrationForRecord(ctx, e.Record); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Machine != nil {
		snapshot, err := s.cache.Get(ctx)
		if err != nil {
			return api.BootExplanation{}, err
		}
		e.SerialIsShared = !snapshot.Selects(e.Machine.Serial, e.Machine.ServerUUID)
	}
	if e.Machine != nil && e.Machine.NodeID != "" {
		d, err := s.nodes.LinkedNode(ctx, e.Machine.NodeID)
		if err != nil {
			return api.BootExplanation{}, err
		}
		// Count the node as disconnected if its BMC has seen the machine powered off.
		if err := s.applyPower(ctx, &d.Node, nil); err != nil {
			return api.BootExplanation{}, err
		}
		e.Commands, e.Removed = d.Commands, d.State == api.NodeDecommissioned
		e.Disconnected = d.Link != nil && !d.Link.Linked
	}
	if e.Waiting, err = s.registration.ConflictingMachines(ctx, mac); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Window, err = s.registration.Window(ctx, api.EnrollmentWindow); err != nil {
		return api.BootExplanation{}, err
	}
	e.Image = func(digest string) *api.Image {
		i, err := s.images.Image(ctx, digest)
		if err != nil {
			return nil
		}
		return &i
	}
	var tombstoneErr error // the callback has no way to return an error
	// A tombstone is the record that locks out an expunged machine.
	e.Tombstone = func(uuid string) *api.Expunged {
		x, err := s.nodes.Tombstone(ctx, uuid)
		tombstoneErr = errors.Join(tombstoneErr, err)
		return x
	}
	if db.LimitOf(ctx) != nil {
		hideOtherMachines(&e)
	}
	x := explain.Boot(e)
	return x, tombstoneErr
}

// hideOtherMachines removes the evidence that may describe other machines, for an operator whose selector
// limits them to their own nodes.
func hideOtherMachines(e *explain.Evidence) {
	e.Waiting = nil
	e.Traces, e.Booters = slices.Clone(e.Traces), slices.Clone(e.Booters)
	for i := range e.Traces {
		e.Traces[i].Others = nil
	}
	for i := range e.Booters {
		if b := &e.Booters[i]; len(b.Errors) > 0 {
			b.Errors = []string{"an error that only operators without a selector can see"}
		}
	}
}

// registrationForRecord returns the registration of the machine that a boot record names. If the
// record names no machine, it uses the machine that last connected to a booter from the record's NIC.
// It returns nil if there is no such registration.
func (s *Service) registrationForRecord(ctx context.Context, r api.BootRecord) (*api.Registration, error) {
	uuid := r.ServerUUID
	if uuid == "" {
		var err error
		if uuid, err = s.netboot.MachineByNIC(ctx, r.MAC); err != nil {
			return nil, err
		}
		if uuid == "" {
			return nil, nil
		}
	}
	reg, err := s.registration.Registration(ctx, uuid)
	if api.IsCode(err, api.CodeNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if at, ok := s.LastHeartbeat(uuid); ok && at.After(reg.LastSeen) {
		reg.LastSeen = at
	}
	return &reg, nil
}
