package browsertest

import (
	"context"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"

	"muster.internal/api"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

func TestCertificatesOfEightDisksPrintOnOnePage(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 227, dev.Config{Machines: 1, Linked: true, Hardware: func(n int) *sim.Machine {
		m := sim.Hardware(n)
		m.AddDisks(8-len(m.Disks), 960e9, true)
		return m
	}})
	axe, err := os.ReadFile(filepath.Join(testbed.NodeModules(t, "testdata/axe-core"), "axe-core", "axe.min.js"))
	check(t, err)
	ctx, a := t.Context(), auditor{f.openBrowser(t), string(axe)}
	var m api.MachineDetail
	waitFor(t, "a node", func() bool {
		if m, _ = f.admin.MachineView(ctx, "SIM00001"); m.Registration == api.AwaitingSetup {
			if p, err := f.admin.PlanSetup(ctx, m.ServerUUID, api.SetupRequest{}); err == nil {
				f.admin.ApproveSetup(ctx, m.ServerUUID, api.SetupApproval{Plan: p.Digest, Confirm: m.Serial})
			}
		}
		return m.Connected && m.NodeState == api.NodeInService
	})
	waitFor(t, "the approval", func() bool {
		p, _ := f.admin.PlanMachineErasure(ctx, m.NodeID)
		erase := &api.EraseMachineRequest{Plan: p.Digest, Confirm: m.Serial, Reason: "end of lease"}
		_, err := f.admin.RemoveNode(ctx, m.NodeID, api.RemoveNodeRequest{Erase: erase})
		return err == nil
	})
	waitFor(t, "eight certificates", func() bool {
		c, _ := f.admin.ErasureCertificate(ctx, m.ServerUUID)
		return len(c.Erasures) == 8
	})

	a.open("/disks/erasures/" + m.ServerUUID)
	a.audit("the certificates")
	var pdf []byte
	a.run(chromedp.ActionFunc(func(ctx context.Context) (err error) {
		pdf, _, err = page.PrintToPDF().Do(ctx)
		return err
	}))
	if pages := regexp.MustCompile(`/Type /Page\b`).FindAll(pdf, -1); len(pages) != 1 {
		t.Errorf("they print on %d pages", len(pages))
	}
}
