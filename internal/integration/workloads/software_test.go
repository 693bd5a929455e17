package workloads_test

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/software"
)

// withLibrary returns the report of a node that has a version of libssl3.
func withLibrary(version string, updates ...api.PackageUpdate) api.Software {
	s := api.Software{SoftwareSummary: api.SoftwareSummary{OS: "debian", OSVersion: "13", Arch: "amd64", Manager: "apt", UpdatesChecked: true, SecuritySource: true}}
	s.Packages = []api.InstalledPackage{{Name: "bash", Version: "5"}, {Name: "libssl3", Version: version, Source: "openssl"}, {Name: "openssl-extra", Version: "1"}}
	s.Updates = updates
	s.Summarize()
	return s
}

var fix = api.PackageUpdate{Name: "libssl3", Installed: "1:3.0.9", Version: "1:3.0.10", Security: true}

func TestEqualListsAreStoredOnce(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		nodes, old, fixed := TwoNodes(t, s), withLibrary("1"), withLibrary("2")
		send := func(node int, report api.Software, wantsList bool, lists int) {
			t.Helper()
			receipt, err := s.At(StartTime, api.Caller{NodeID: nodes[node]}).LinkSoftware(t.Context(), report)
			var stored int
			if err == nil {
				err = s.ReadPool().QueryRow("SELECT count(*) FROM package_lists").Scan(&stored)
			}
			if err != nil || receipt.WantsList != wantsList || stored != lists {
				t.Fatalf("got %+v and %d lists, error %v", receipt, stored, err)
			}
		}
		send(0, api.Software{SoftwareSummary: old.SoftwareSummary}, true, 0)
		send(0, old, false, 1)
		send(1, api.Software{SoftwareSummary: old.SoftwareSummary}, false, 1)

		// A node cannot choose what others get under a digest.
		send(0, api.Software{SoftwareSummary: fixed.SoftwareSummary, PackageList: withLibrary("forged").PackageList}, false, 2)
		send(1, api.Software{SoftwareSummary: fixed.SoftwareSummary}, true, 2)
		send(1, fixed, false, 2)
		send(0, fixed, false, 1)
		if d := cmp.Diff(fixed, Must[api.NodeSoftware](t)(s.Software.NodeSoftware(t.Context(), nodes[0])).Software); d != "" {
			t.Error(d)
		}
	})
}

func TestSoftwareQueryComparesTheVersionOfTheSource(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		nodes := TwoNodes(t, s)
		debian, fedora := withLibrary("1"), withLibrary("1")
		debian.Packages = []api.InstalledPackage{{Name: "libdevmapper", Version: "2:1.02.185-1", Source: "lvm2", SourceVersion: "2.03.16-1"},
			{Name: "rebuilt", Version: "1.0-1+b2", SourceVersion: "1.0-1"}}
		fedora.Manager = "dnf"
		fedora.Packages = []api.InstalledPackage{{Name: "device-mapper", Version: "9:1.02.195-3", Source: "lvm", SourceVersion: "2.03.21-3"}}
		for i, report := range []api.Software{debian, fedora} {
			Must[api.SoftwareReceipt](t)(s.At(StartTime, api.Caller{NodeID: nodes[i]}).LinkSoftware(t.Context(), report))
		}
		for query, want := range map[string]int{
			"lvm2 2.03.16-2": 1, "lvm2 2.03.16-1": 0, "libdevmapper 1.02.185-2": 1, "libdevmapper 2:1.02.185-1": 0,
			"rebuilt 1.0-1+a1": 1, "rebuilt 1.0-1": 0, "rebuilt 1.0-1+b2": 0, "rebuilt 1.0-1+b3": 1,
			"lvm 9:2.03.21-4": 1, "lvm 9:2.03.21-3": 0, "lvm 2.03.21-3": 0,
		} {
			name, below, _ := strings.Cut(query, " ")
			page := Must[api.Page[api.NodeSoftware]](t)(s.Software.FleetSoftware(t.Context(), api.SoftwareFilter{Package: name, Below: below}))
			if len(page.Items) != want {
				t.Errorf("%s: got %d nodes, want %d", query, len(page.Items), want)
			}
		}
	})
}

func TestHugeListsEndAPageEarly(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		huge, long := withLibrary("1"), strings.Repeat("a", 400)
		huge.Packages = nil
		for i := range software.PageBytes / (4 * len(long)) {
			huge.Packages = append(huge.Packages, api.InstalledPackage{Name: fmt.Sprint(long, i), Arch: long, Version: long, SourceVersion: long, Source: "openssl"})
		}
		huge.Updates = []api.PackageUpdate{{Name: huge.Packages[len(huge.Packages)-1].Name, Version: "2"}, {Name: "other", Version: "2"}}
		huge.Summarize()
		nodes := TwoNodes(t, s)
		Must[api.SoftwareReceipt](t)(s.At(StartTime, api.Caller{NodeID: nodes[0]}).LinkSoftware(t.Context(), huge))
		Must[api.SoftwareReceipt](t)(s.At(StartTime, api.Caller{NodeID: nodes[1]}).LinkSoftware(t.Context(), api.Software{SoftwareSummary: huge.SoftwareSummary}))
		page := Must[api.Page[api.NodeSoftware]](t)(s.Software.FleetSoftware(t.Context(), api.SoftwareFilter{Package: "openssl"}))
		if len(page.Items) != 1 || page.Next != page.Items[0].NodeID {
			t.Fatalf("got %d nodes and the cursor %q", len(page.Items), page.Next)
		}
		if got := page.Items[0]; len(got.Packages) != len(huge.Packages) || len(got.Updates) != 1 {
			t.Errorf("got %d packages and %d updates", len(got.Packages), len(got.Updates))
		}
	})
}

func TestQueriesAndStatus(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		outdated, current, unreachable := withLibrary("1:3.0.9", fix), withLibrary("1:3.0.10"), withLibrary("1:3.0.10")
		current.RebootReasons, current.SecuritySource = []string{"a kernel"}, false
		unreachable.RefreshError, unreachable.FailingSince = "the mirror is down", p.Clock().Add(-7*time.Hour)
		names := map[string]string{p.NewAgent(9).Node: "silent"}
		for i, s := range []api.Software{outdated, outdated, current, unreachable} {
			h := p.NewAgent(i + 1)
			h.Keepalive(p, nil)
			p.OK(ErrorOf(h.Client.LinkSoftware(ctx, s)))
			names[h.Node] = []string{"old1", "old2", "current", "unreachable"}[i]
			if a := Must[api.LinkResponse](p)(h.Client.LinkNext(ctx, skipping(s.SoftwareSummary))); len(a.Missing) > 0 {
				p.Errorf("the agent would send %q again", a.Missing)
			}
		}
		for f, want := range map[api.SoftwareFilter]string{
			{Package: "openssl", Below: "3.0.10"}:                  "old1 old2 silent",
			{Package: "libssl3", Below: "3.0.9"}:                   "silent",
			{Package: "ssl"}:                                       "silent",
			{Package: "openssl", Selector: "reboot_needed=yes"}:    "current",
			{Selector: "security_updates=yes,os=debian"}:           "old1 old2",
			{Selector: "security_updates=unknown"}:                 "current silent unreachable",
			{Selector: "security_updates=no,os_version in (9,13)"}: "",
		} {
			var got []string
			f.Limit = 1
			found, err := api.All(ctx, p.Admin.FleetSoftware, f)
			for _, n := range found {
				got = append(got, names[n.NodeID])
			}
			if slices.Sort(got); err != nil || strings.Join(got, " ") != want {
				p.Errorf("%+v: got %q, %v; want %q", f, got, err, want)
			}
			if f.Package == "" { // the list of machines has its own implementation of selectors
				if page, err := p.Admin.MachineViews(ctx, api.MachineViewFilter{Selector: f.Selector}); err != nil || page.Total != len(got) {
					p.Errorf("%s selects %d machines, %v", f.Selector, page.Total, err)
				}
			}
		}
		p.WantProblem(ErrorOf(p.Admin.FleetSoftware(ctx, api.SoftwareFilter{Package: "openssl", Below: "latest"})), api.CodeInvalid)

		for kind, want := range map[api.AttentionKind]string{
			api.AttentionSecurityUpdates: "2 nodes", api.AttentionUpdatesUnknown: "the mirror is down",
			api.AttentionNoSecuritySource: "security archive", api.AttentionRebootNeeded: "reboot_needed=yes",
		} {
			items := slices.DeleteFunc(p.FleetStatus().Attention, func(i api.AttentionItem) bool { return i.Kind != kind })
			if len(items) != 1 || !strings.Contains(ToJSON(p, items), want) {
				p.Errorf("%s: got %+v, want one item with %q", kind, items, want)
			}
		}
	})
}

func TestSoftwareFromAnEarlierBootIsUnknown(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, h := p.Context(), p.NewAgent(1)
		h.MustPoll(p, 0) // its boot ID is "b"
		for _, tt := range []struct{ readIn, property string }{{"b", "yes"}, {"a", "unknown"}} {
			report := withLibrary("1:3.0.9", fix)
			report.BootID = tt.readIn
			p.OK(ErrorOf(h.Client.LinkSoftware(ctx, report)))
			got := Must[api.NodeSoftware](p)(p.Admin.NodeSoftware(ctx, h.Node))
			if isKnown := tt.property == "yes"; got.UpdatesChecked != isKnown || len(got.Updates) > 0 != isKnown {
				p.Errorf("read in boot %s: got %+v, want its updates to be known: %v", tt.readIn, got, isKnown)
			}
			selector := "security_updates=" + tt.property
			if page := Must[api.Page[api.NodeSoftware]](p)(p.Admin.FleetSoftware(ctx, api.SoftwareFilter{Selector: selector})); len(page.Items) != 1 {
				p.Errorf("read in boot %s: %s selects %d nodes, want 1", tt.readIn, selector, len(page.Items))
			}
			if page, err := p.Admin.MachineViews(ctx, api.MachineViewFilter{Selector: selector}); err != nil || page.Total != 1 {
				p.Errorf("read in boot %s: %s selects %d machines (error %v), want 1", tt.readIn, selector, page.Total, err)
			}
		}
	})
}

func TestPreviewNamesTheLeftoversThatTheRolloutRemoves(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, h := p.Context(), p.NewAgent(1)
		h.EnterService(p)
		kernels := []string{"linux-image-6.1.0-1-amd64"}
		reported := api.Leftovers{Kernels: kernels, Roots: []string{strings.Repeat("a", 64)}}
		p.OK(h.Client.LinkServices(ctx, api.Services{Leftovers: reported}))
		p.OK(ErrorOf(h.Client.LinkSoftware(ctx, withLibrary("1")))) // the rollout may find updates that it has not reported

		request := api.PatchRequest{NodeIDs: []string{h.Node}}
		patch := func(ctx context.Context) error { return ErrorOf(p.Admin.PatchNodes(ctx, request)) }
		preview := Must[api.DryRunResult](p)(p.Admin.DryRun(ctx, api.DryRunRequest{Requests: Must[[]api.Request](p)(api.Record(ctx, patch))}))
		if diff := cmp.Diff(map[string]api.Leftovers{h.Node: {Kernels: kernels}}, preview.Impact.Leftovers()); diff != "" {
			p.Errorf("the preview names other leftovers (-want +got):\n%s", diff)
		}

		request.Remove = map[string]api.Leftovers{h.Node: {Roots: []string{"../var"}}}
		p.WantProblem(patch(ctx), api.CodeInvalid)
		request.Remove = map[string]api.Leftovers{h.Node: reported}
		r := Must[api.Rollout](p)(p.Admin.PatchNodes(ctx, request))
		if diff := cmp.Diff(api.Leftovers{Kernels: kernels}, r.Order(r.Nodes[0]).Remove); diff != "" {
			p.Errorf("a patch without an image removes other leftovers (-want +got):\n%s", diff)
		}
	})
}

func TestImageIsOutdatedAlsoAfterItsNodesWerePatched(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		node := TwoNodes(t, s)[0]
		image := api.Image{Digest: "d", Build: &api.ImageBuild{OSVersion: "13"}, Variants: []api.ImageVariant{
			{Arch: "amd64", Packages: map[string]string{"bash": "5", "libssl3": "1:3.0.9", api.KernelPackage: "6.12.9-1"}}}}
		ExecSQL(t, s, `INSERT INTO images (digest, name, current, kind, manifest, added_at) VALUES ('d', 'd', true, 'linux', '`+string(Must[[]byte](t)(json.Marshal(image)))+`', 1)`)
		compare := func(report api.Software) api.ImageUpdates {
			Must[api.SoftwareReceipt](t)(s.At(StartTime, api.Caller{NodeID: node}).LinkSoftware(t.Context(), report))
			return Must[map[string]api.ImageUpdates](t)(s.Software.CompareImages(t.Context(), []api.Image{image}, []*api.SoftwareSummary{&report.SoftwareSummary}))["d"]
		}
		if got := compare(withLibrary("1:3.0.9", fix)); !slices.Equal(got.Updates, []api.PackageUpdate{fix}) {
			t.Errorf("with a pending update: %+v", got)
		}
		patched := withLibrary("1:3.0.10")
		patched.NewestKernel = "6.12.10-1"
		if got := compare(patched); len(got.Updates) != 2 || got.Updates[0] != fix || got.Updates[1].Version != patched.NewestKernel {
			t.Errorf("after the update, with a new kernel on the mirror: %+v", got)
		}
		patched.OSVersion = "14"
		if got := compare(patched); len(got.Updates) > 0 || got.Unchecked == "" {
			t.Errorf("with a node of another release: %+v", got)
		}
	})
}
