package machines_test

import (
	"context"
	"encoding/hex"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/dhcp"
)

// ExplainBoot combines a booter's trace with the record, policy, image and machine, and
// evaluates the current boot decision.
func TestExplainBoot(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.WithViewer()
		explain := func(mac string) api.BootExplanation {
			p.Helper()
			return MustCall(p, func(ctx context.Context) (api.BootExplanation, error) { return p.Viewer.ExplainBoot(ctx, mac) })
		}
		if x := explain("52-54-00-99-00-01"); x.Verdict != api.BootNeverSeen || x.Cause != "no_booter" || x.MAC != "52:54:00:99:00:01" {
			p.Errorf("%+v", x)
		}
		img := p.AddBootImage()
		m := p.NewBareMachine(1)
		rec := m.ReportSighting()
		p.OK(p.Booter.ReportBooter(ctx, api.BooterStatus{Booter: "b1", Address: "10.77.0.2", Seq: 1}))

		mac, err := dhcp.ParseMAC(rec.MAC)
		p.OK(err)
		d := &dhcp.Packet{Op: dhcp.BootRequest, XID: 7}
		d.SetMAC(mac)
		d.Set(dhcp.OptMessageType, []byte{byte(dhcp.Discover)})
		d.Set(dhcp.OptClassID, []byte("PXEClient:Arch:00007:UNDI:003000"))
		d.Set(dhcp.OptArch, []byte{0, 7})
		trace := api.BootTrace{MAC: rec.MAC, At: p.Clock(), Steps: []api.BootStep{{First: p.Clock().Add(-time.Minute), At: p.Clock(), Count: 3, Via: "DHCP", Request: "DISCOVER",
			Source: "0.0.0.0:68", Packet: d.Append(nil), BootVerdict: api.BootVerdict{Reason: "not_staged", Message: rec.MAC + " is not staged", Mode: "enroll", Stage: "loader"}}}}
		p.OK(p.Booter.ReportTraces(ctx, "b1", []api.BootTrace{trace}))
		x := explain(rec.MAC)
		if x.Verdict != api.BootSilent || x.Cause != "not_staged" || x.Now == nil || x.Now.Serve || x.Firmware == nil || x.Firmware.Arch != 7 ||
			len(x.Steps) != 1 || len(x.Booters) != 1 || !x.Booters[0].Alive || !x.Booters[0].Seen || x.Booters[0].Staged {
			p.Errorf("%+v", x)
		}
		// Once the image is staged, the same packet would be served.
		p.OK(p.Booter.ReportBooter(ctx, api.BooterStatus{Booter: "b1", Address: "10.77.0.2", Seq: 1, Staged: []string{img.Digest}}))
		if x = explain(rec.MAC); x.Now == nil || !x.Now.Serve || !strings.Contains(x.Summary, "the next one will be") {
			p.Errorf("%+v", x)
		}
		// The machine announces itself and waits for approval.
		_, err = m.Announce()
		p.OK(err)
		p.OK(m.Survey())
		if x = explain(rec.MAC); x.Verdict != api.BootWaiting || x.Machine == nil || x.Machine.ServerUUID != m.UUID ||
			len(x.Advice) < 2 || x.Advice[0].Command != "muster machine approve --dry-run "+m.Serial {
			p.Errorf("%+v", x)
		}
		trace.Steps[0].Packet = make([]byte, api.TracePacket+1)
		p.WantProblem(p.Booter.ReportTraces(ctx, "b1", []api.BootTrace{trace}), api.CodeInvalid)
		p.WantProblem(p.Booter.ReportTraces(ctx, "no such name", nil), api.CodeForbidden)
	})
}

// An expunged machine is explained as such while its tombstone exists, even with its
// registration deleted, another NIC, or a byte-swapped UUID.
func TestExplainTombstone(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		m := p.NewBareMachine(1)
		g := m.StartSetup()
		p.OK(m.Complete(m.OpenBundle(g.Attempt)))
		_, err := p.Admin.ExpungeNode(ctx, p.Registration(m.UUID).NodeID, api.ExpungeRequest{Confirm: m.Serial, Reason: "stolen"})
		p.OK(err)
		other := unansweredTrace(p, "52:54:00:00:00:99", api.SwapUUID(m.UUID))
		p.OK(p.Booter.ReportTraces(ctx, "b1", []api.BootTrace{other, unansweredTrace(p, m.MAC, m.UUID)}))
		expunged := func(when string, want bool) {
			p.Helper()
			for _, mac := range []string{m.MAC, other.MAC} {
				x := MustCall(p, func(ctx context.Context) (api.BootExplanation, error) { return p.Admin.ExplainBoot(ctx, mac) })
				if (x.Cause == "is_expunged") != want || want && !strings.Contains(x.Summary, "(stolen)") {
					p.Errorf("%s, %s: %s %s: %s", when, mac, x.Verdict, x.Cause, x.Summary)
				}
			}
		}
		expunged("registered", true)
		p.OK(p.Admin.DeleteRegistration(ctx, m.UUID, m.UUID))
		expunged("forgotten", true)
		_, err = p.Admin.TransitionRegistration(ctx, m.UUID, lifecycle.Readmit)
		p.OK(err)
		expunged("readmitted", false)
	})
}

// unansweredTrace returns the trace of a DHCP request that got no reply.
func unansweredTrace(p *Server, mac, uuid string) api.BootTrace {
	p.Helper()
	m, err := dhcp.ParseMAC(mac)
	p.OK(err)
	raw, err := hex.DecodeString(strings.ReplaceAll(api.SwapUUID(uuid), "-", "")) // SMBIOS byte order
	p.OK(err)
	d := &dhcp.Packet{Op: dhcp.BootRequest, XID: 7}
	d.SetMAC(m)
	d.Set(dhcp.OptMessageType, []byte{byte(dhcp.Discover)})
	d.Set(dhcp.OptClassID, []byte("PXEClient:Arch:00007:UNDI:003000"))
	d.Set(dhcp.OptArch, []byte{0, 7})
	d.Set(dhcp.OptMachineID, append([]byte{0}, raw...))
	return api.BootTrace{MAC: mac, At: p.Clock(), Steps: []api.BootStep{{First: p.Clock(), At: p.Clock(), Count: 1, Via: "DHCP", Request: "DISCOVER",
		Source: "0.0.0.0:68", Packet: d.Append(nil), BootVerdict: api.BootVerdict{Reason: "unknown", Message: mac + " is unknown"}}}}
}
