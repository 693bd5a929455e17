package control

import (
	"context"
	"errors"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

// Length limits, in bytes, of the strings in a boot trace.
const (
	maxTraceText    = 256
	maxTraceMessage = 1024
)

// ReportTraces validates and stores a booter's traces. One invalid trace rejects the
// whole batch.
func (s session) ReportTraces(ctx context.Context, booter string, ts []api.BootTrace) error {
	if err := checkBooter(booter); err != nil {
		return err
	}
	if len(ts) > api.TraceBatch {
		return api.Invalid("traces", "a report may contain at most %d machines", api.TraceBatch)
	}
	for i, v := range ts {
		at := fmt.Sprintf("traces[%d]", i)
		if _, err := api.ParseMAC(v.MAC); err != nil {
			return api.Invalid(at+".mac", "%v", err)
		}
		if len(v.Steps) > api.TraceSteps {
			return api.Invalid(at+".steps", "a trace may contain at most %d steps", api.TraceSteps)
		}
		for _, st := range v.Steps {
			if len(st.Packet) > api.TracePacket || len(st.Reply) > api.TracePacket {
				return api.Invalid(at+".steps", "a packet may contain at most %d bytes", api.TracePacket)
			}
			for _, text := range []string{st.Via, st.Request, st.Source, st.Interface, st.To, st.Reason, st.Rule, st.Quirk, st.Mode, st.Stage,
				st.Loader, st.Address, st.Outcome, string(st.Record)} {
				if len(text) > maxTraceText {
					return api.Invalid(at+".steps", "a field of a step is longer than %d bytes", maxTraceText)
				}
			}
			if len(st.Message) > maxTraceMessage || st.Image != nil && len(st.Image.Name)+len(st.Image.Digest) > maxTraceText {
				return api.Invalid(at+".steps", "a step's message is longer than %d bytes, or its image name is too long", maxTraceMessage)
			}
		}
	}
	return s.store.SaveTraces(ctx, s.now(), s.by, booter, ts)
}

// ExplainBoot collects the evidence about a NIC and explains how it boots.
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
	if e.Head, err = s.store.Head(ctx); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Machine, err = s.registrationForRecord(ctx, e.Record); err != nil {
		return api.BootExplanation{}, err
	}
	if e.Machine != nil && e.Machine.State == api.Approved && e.Machine.NodeID != "" {
		d, err := s.store.Node(ctx, e.Machine.NodeID)
		if err != nil {
			return api.BootExplanation{}, err
		}
		e.Orders = d.Commands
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
