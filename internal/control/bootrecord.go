package control

import (
	"context"
	"errors"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

func (s session) BootRecords(ctx context.Context, f api.BootFilter) (api.Page[api.BootRecord], error) {
	return s.store.BootRecords(ctx, f)
}

func (s session) BootRecord(ctx context.Context, mac string) (api.BootRecord, error) {
	return s.store.BootRecord(ctx, mac)
}

func (s session) SetBootRecord(ctx context.Context, mac string, c api.BootChange) (api.BootRecord, error) {
	return s.store.SetBootRecord(ctx, s.now(), s.by, mac, c)
}

func (s session) TransitionBootRecord(ctx context.Context, mac string, e api.Event) (api.BootRecord, error) {
	return s.store.TransitionBootRecord(ctx, s.now(), s.by, mac, e)
}

// ExplainBoot collects what is known about a NIC and explains why it boots or does not.
func (s session) ExplainBoot(ctx context.Context, mac string) (api.BootExplanation, error) {
	e := explain.Evidence{Now: s.now().UTC()}
	var err error
	if e.Record, err = s.store.BootRecord(ctx, mac); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Policy, err = s.store.BootPolicy(ctx); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Traces, err = s.store.Traces(ctx, mac); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Booters, err = s.store.Booters(ctx); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Head, err = s.store.ChangeHead(ctx); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Machine, err = s.registrationForRecord(ctx, e.Record); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Machine != nil && e.Machine.State == api.Approved && e.Machine.NodeID != "" {
		d, err := s.store.LoadNode(ctx, e.Machine.NodeID)
		if err != nil {
			return api.BootExplanation{}, err
		}
		e.Commands = d.Commands
	}
	if e.Waiting, err = s.store.ConflictingMachines(ctx, mac); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Window, err = s.store.Window(ctx, e.Now, api.EnrollmentWindow); err != nil {
		return api.BootExplanation{}, err
	}
	e.Image = func(digest string) *api.Image {
		i, err := s.store.Image(ctx, digest)
		if err != nil {
			return nil
		}
		return &i
	}
	var lost error
	e.Tombstone = func(uuid string) *api.Expunged {
		x, err := s.store.Tombstone(ctx, uuid)
		lost = errors.Join(lost, err)
		return x
	}
	x := explain.Boot(e)
	return x, lost
}

// registrationForRecord returns the registration that a boot record is bound to, else
// the one that last announced itself from that NIC, else nil.
func (s session) registrationForRecord(ctx context.Context, r api.BootRecord) (*api.Registration, error) {
	uuid := r.ServerUUID
	if uuid == "" {
		var err error
		if uuid, err = s.store.MachineByNIC(ctx, r.MAC); err != nil || uuid == "" {
			return nil, err
		}
	}
	reg, err := s.store.Registration(ctx, uuid)
	if api.IsCode(err, api.CodeNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if at, ok := s.store.LastHeartbeat(uuid); ok && at.After(reg.LastSeen) {
		reg.LastSeen = at
	}
	return &reg, nil
}
