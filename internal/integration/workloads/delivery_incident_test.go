package workloads_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/status"
	"muster.internal/internal/testbed/expect"
)

// wantSelected checks whether a selector matches the only node, both in the list of machines and in the
// database, which other operations select from.
func wantSelected(p *Server, selector string, want bool) {
	p.Helper()
	views, err := p.Full.MachineViews(p.Context(), api.MachineViewFilter{Selector: selector, Current: true})
	p.OK(err)
	endpoints, err := p.Full.NodeEndpoints(p.Context(), selector)
	p.OK(err)
	expect.Equal(p, "whether "+selector+" matches in MachineViews", len(views.Items) == 1, want)
	expect.Equal(p, "whether "+selector+" matches in NodeEndpoints", len(endpoints) == 1, want)
}

func TestSelectByFirmware(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := NewLogAgent(p)
		p.OK(h.Client.LinkHardware(p.Context(), api.Hardware{
			BIOS: api.BIOS{Version: "U46 v2.8"}, BMCFirmware: "7.10",
			NICs: []api.NIC{{MAC: "52:54:00:00:00:01", Firmware: "26.1"}, {MAC: "52:54:00:00:00:02", Firmware: "26.2"}},
		}))
		for selector, want := range map[string]bool{
			"bios_version=U46 v2.8": true, "bios_version=7.10": false, "bmc_version=7.10": true,
			"firmware=7.10": true, "firmware=26.2": true, "firmware=26": false, "firmware!=26.1": false, "firmware notin (1,2)": true,
		} {
			wantSelected(p, selector, want)
		}

		// Disks cannot be selected by these properties.
		_, err := p.Full.Disks(p.Context(), api.DiskFilter{Selector: "firmware=26.2"})
		p.WantProblem(err, api.CodeInvalid)
	})
}

func TestDriftIsSelectedForADayAfterItsCorrection(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := NewLogAgent(p)
		generation := p.Declare(h.Node, "hello").Generation
		reports := 0
		report := func(line resource.Line) {
			reports++
			at := StartTime.Add(time.Duration(reports) * time.Second)
			line.Ref = "file:/etc/motd"
			p.OK(h.Client.LinkReport(p.Context(), resource.Report{
				Generation: generation, Trigger: "timer", Started: at, Finished: at, Version: "1", Outcome: line.Outcome,
				Lines: []resource.Line{line},
			}))
		}
		letADayPass := func() {
			p.Advance(store.DriftRetention + time.Minute)
			p.OK(p.Control.Delivery.ForgetDrift(p.Context()))
		}

		// The property exists only after the first report.
		wantSelected(p, "drift", false)
		report(resource.Line{Outcome: resource.OutcomeOK})
		wantSelected(p, "drift=no", true)

		// Drift that is not corrected never expires.
		report(resource.Line{Outcome: resource.OutcomeKept, Drift: true})
		letADayPass()
		wantSelected(p, "drift=yes", true)

		// Corrected drift expires after a day.
		report(resource.Line{Outcome: resource.OutcomeChanged})
		p.OK(p.Control.Delivery.ForgetDrift(p.Context()))
		wantSelected(p, "drift=yes", true)
		letADayPass()
		wantSelected(p, "drift=no", true)
	})
}

func pollFromBoot(p *Server, h *Agent, bootID string, capability int) {
	p.Helper()
	p.OK(ErrorOf(h.Client.LinkNext(p.Context(), api.LinkPoll{Version: "1", Capability: capability, BootID: bootID, Busy: true})))
}

func describeUnrequestedReboots(p *Server) string {
	fleet := MustCall(p, func(ctx context.Context) (api.FleetStatus, error) { return p.Full.FleetStatus(ctx, api.StatusFilter{}) })
	for _, item := range fleet.Attention {
		if item.Kind == api.AttentionUnrequestedReboot {
			return item.Message
		}
	}
	return ""
}

// A node polls with a new boot ID every minute. Only ten of these reboots are recorded in the audit log, which the test sees
// through the count in the status. The notice ends after a day.
func TestInventedBootsCannotFloodTheAuditLog(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := NewLogAgent(p)
		for n := range 15 {
			p.Advance(time.Minute)
			pollFromBoot(p, h, fmt.Sprint("boot ", n), api.Capability)
		}
		if got, want := describeUnrequestedReboots(p), "rebooted 10 times"; !strings.HasPrefix(got, want) {
			p.Errorf("after 15 new boot IDs, the status says %q, want %q", got, want)
		}
		p.Advance(status.RebootNotice)
		if got := describeUnrequestedReboots(p); got != "" {
			p.Errorf("a day later, the status says %q, want nothing", got)
		}
	})
}

// The restarts of several nodes are saved together. Muster has rebooted the first node, which must not explain
// the restart of the second.
func TestRestartsInOneBatchAreJudgedSeparately(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		nodes := TwoNodes(t, s)
		saveBoot := func(bootID string, at time.Time) {
			var seen []presence.NodeSeen
			for _, node := range nodes {
				seen = append(seen, presence.NodeSeen{NodeID: node, At: at, PolledAt: at, Poll: api.LinkPoll{Version: "1", BootID: bootID}})
			}
			MustSucceed(t, s.Delivery.WriteLinks(t.Context(), at, seen))
		}
		saveBoot("old", StartTime)
		var rebootSeq int64
		MustSucceed(t, s.Write(t.Context(), "test", StartTime, api.SystemCaller, func(tx *store.Tx) (err error) {
			rebootSeq, err = tx.Audit("rebooted", store.NodeSubject(nodes[0]), db.Detail{"boot_id": "new"})
			return err
		}))

		saveBoot("new", StartTime.Add(time.Minute))
		newActions := func(node string) string { return strings.Join(NodeAuditActions(t, s, node, rebootSeq), " ") }
		expect.Equal(t, "the new audit entries of the node that muster rebooted", newActions(nodes[0]), "")
		expect.Equal(t, "the new audit entries of the other node", newActions(nodes[1]), "unrequested_reboot")
	})
}

func TestOldAgentIsNotAskedForThePreviousBoot(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := NewLogAgent(p)
		pollFromBoot(p, h, "b", api.MinCapability)
		err := p.Full.NodeLogs(p.Context(), h.Node, api.LogQuery{PreviousBoot: true}, nil)
		p.WantProblem(err, api.CodeConflict)
		if want := "too old to select the previous boot"; !strings.Contains(err.Error(), want) {
			p.Errorf("NodeLogs returned %q, want %q", err, want)
		}
	})
}
