package control

import (
	"context"
	"fmt"
	"slices"

	"muster.internal/api"
)

// Length limits, in bytes, of the strings in a boot trace.
const (
	maxTraceText    = 256
	maxTraceMessage = 1024
)

// ReportTraces validates and stores a booter's boot traces. One invalid trace rejects
// the whole batch.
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
		if len(v.Steps) > api.TraceSteps || len(v.Others) > api.TraceOthers {
			return api.Invalid(at+".steps", "a trace may contain at most %d steps, and %d from other addresses", api.TraceSteps, api.TraceOthers)
		}
		for _, st := range slices.Concat(v.Steps, v.Others) {
			if len(st.Packet) > api.TracePacket || len(st.Reply) > api.TracePacket {
				return api.Invalid(at+".steps", "a packet may contain at most %d bytes", api.TracePacket)
			}
			for _, text := range []string{st.Via, st.Request, st.Source, st.Interface, st.To, st.Reason, st.Rule, st.Quirk, st.Mode, st.Stage,
				st.Loader, st.Address, st.Outcome, st.QuirkEffects, st.Detail, string(st.Record)} {
				if len(text) > maxTraceText {
					return api.Invalid(at+".steps", "a field of a step is longer than %d bytes", maxTraceText)
				}
			}
			if len(st.Message) > maxTraceMessage || st.Image != nil && len(st.Image.Name)+len(st.Image.Digest) > maxTraceText {
				return api.Invalid(at+".steps", "a step's message is longer than %d bytes, or its image name is too long", maxTraceMessage)
			}
		}
	}
	if err := s.store.AuthorizeBooter(ctx, s.now(), s.by, booter); err != nil {
		return err
	}
	return s.store.SaveTraces(ctx, s.now(), s.by, booter, ts)
}
