package machines_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/domain/lifecycle"
)

func mustSight(t testing.TB, s *Fixture, v api.Sighting) api.BootRecord {
	t.Helper()
	rs := Must[[]api.BootRecord](t)(s.At(StartTime, BooterCaller).ReportSightings(t.Context(), "b1", []api.Sighting{v}))
	if len(rs) != 1 {
		t.Fatalf("%d records for one sighting", len(rs))
	}
	kept := Must[api.BootRecord](t)(s.Netboot.BootRecord(t.Context(), v.MAC))
	if kept.State != rs[0].State || kept.Address != rs[0].Address || kept.Probe != rs[0].Probe || kept.Note != rs[0].Note {
		t.Fatalf("returned %+v, stored %+v", rs[0], kept)
	}
	return kept
}

func TestBootPolicyAdmission(t *testing.T) {
	two := []api.AdminNetwork{
		{Name: "a", Prefix: "10.1.0.0/24", Start: "10.1.0.10", End: "10.1.0.20", Gateway: "10.1.0.10", Interface: "eth1"},
		{Name: "b", Prefix: "10.2.0.0/24", Start: "10.2.0.10", End: "10.2.0.10", Giaddrs: []string{"192.0.2.7"}, CircuitID: "rack 7"},
	}
	for _, c := range []struct {
		name   string
		policy func(*api.BootPolicy)
		seen   api.Sighting
		state  api.BootState
		addr   string
		note   string
	}{
		{"the lowest free address, not the gateway's", nil, api.Sighting{Interface: "eth1"}, api.Enrolling, "10.1.0.11", ""},
		{"through a relay in the prefix", nil, api.Sighting{Giaddr: "10.2.0.1"}, api.Enrolling, "10.2.0.10", ""},
		{"through a listed relay", nil, api.Sighting{Giaddr: "192.0.2.7"}, api.Enrolling, "10.2.0.10", ""},
		{"by option 82", nil, api.Sighting{CircuitID: "rack 7", Giaddr: "203.0.113.1"}, api.Enrolling, "10.2.0.10", ""},
		{"through an unknown relay", nil, api.Sighting{Giaddr: "203.0.113.1", Interface: "eth1"}, api.Discovered, "", "not on any of the boot policy's networks"},
		{"on an unknown interface", nil, api.Sighting{Interface: "eth9"}, api.Discovered, "", "not on any of the boot policy's networks"},
		{"auto_enroll is off", func(p *api.BootPolicy) { p.AutoEnroll = false }, api.Sighting{Interface: "eth1"}, api.Discovered, "", "auto_enroll"},
		{"another prefix is allowed", func(p *api.BootPolicy) { p.Allow = []api.AllowEntry{{MACPrefix: "00:16:3e"}} }, api.Sighting{Interface: "eth1"}, api.Discovered, "", "allowlist"},
		{"its prefix is allowed", func(p *api.BootPolicy) { p.Allow = []api.AllowEntry{{MACPrefix: "52:54:00"}} }, api.Sighting{Interface: "eth1"}, api.Enrolling, "10.1.0.11", ""},
		{"its tag is allowed", func(p *api.BootPolicy) { p.Allow = []api.AllowEntry{{ServiceTag: "abc123"}} }, api.Sighting{Interface: "eth1", ServiceTag: "ABC123"}, api.Enrolling, "10.1.0.11", ""},
		{"another tag is allowed", func(p *api.BootPolicy) { p.Allow = []api.AllowEntry{{ServiceTag: "abc123"}} }, api.Sighting{Interface: "eth1", ServiceTag: "ABC12"}, api.Discovered, "", "allowlist"},
	} {
		s := NewFixture(t, SQLiteURL(t))
		p := api.DefaultBootPolicy()
		p.Networks = two
		if c.policy != nil {
			c.policy(&p)
		}
		Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(t.Context(), p))
		c.seen.MAC = MachineNo(1).MAC
		r := mustSight(t, s, c.seen)
		if r.State != c.state || r.Address != c.addr || !strings.Contains(r.Note, c.note) || c.note == "" && r.Note != "" {
			t.Errorf("%s: %+v", c.name, r)
		}
		if c.addr != "" && (r.Networking == nil || !strings.HasPrefix(r.Networking.Address, c.addr+"/")) {
			t.Errorf("%s: networking %+v", c.name, r.Networking)
		}
		// A repeated sighting changes nothing and is not audited.
		head := Must[int64](t)(s.Head(t.Context()))
		mustSight(t, s, c.seen)
		if now := Must[int64](t)(s.Head(t.Context())); now != head {
			t.Errorf("%s: a repeated sighting advanced the feed", c.name)
		}
		CheckStore(t, s)
	}
}

func TestBootersWithTheSameInterfaceName(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, policy := p.Context(), api.DefaultBootPolicy()
		policy.Networks = []api.AdminNetwork{
			{Name: "a", Prefix: "10.1.0.0/24", Start: "10.1.0.10", End: "10.1.0.99", Interface: "eno2"},
			{Name: "b", Prefix: "10.2.0.0/24", Start: "10.2.0.10", End: "10.2.0.99", Interface: "eno2"},
		}
		p.OK(ErrorOf(p.Admin.SetBootPolicy(ctx, policy)))
		for i, network := range []string{"10.1.0.", "10.2.0."} {
			name := policy.Networks[i].Name
			booter := p.Anonymous.WithToken(p.JoinBooter(name, "a", "b").Booter)
			p.OK(booter.ReportBooter(ctx, api.BooterStatus{Booter: name, Address: network + "1"}))
			records, err := booter.ReportSightings(ctx, name, []api.Sighting{{MAC: MachineNo(i + 1).MAC, Interface: "eno2", At: p.Clock()}})
			if p.OK(err); len(records) != 1 || records[0].Address != network+"10" {
				p.Errorf("at booter %s: %+v", name, records)
			}
		}
	})
}

func TestNetworksWithoutSelectorFollowTheBootersAddress(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, policy := p.Context(), api.DefaultBootPolicy()
		policy.Networks = []api.AdminNetwork{
			{Name: "a", Prefix: "10.1.0.0/24", Start: "10.1.0.10", End: "10.1.0.99", Interface: "eno2"},
			{Name: "b", Prefix: "10.2.0.0/24", Start: "10.2.0.10", End: "10.2.0.99"},
			{Name: "c", Prefix: "10.3.0.0/24", Start: "10.3.0.10", End: "10.3.0.99"},
		}
		p.OK(ErrorOf(p.Admin.SetBootPolicy(ctx, policy)))
		for i, c := range []struct{ addresses, iface, want string }{
			{"10.2.0.1", "eno2", "10.2.0.10"},
			{"10.2.0.2", "br0", "10.2.0.11"},
			{"10.3.0.1", "br0", "10.3.0.10"},
			{"10.1.0.1 10.2.0.3", "eno2", "10.1.0.10"},
			{"10.2.0.4 10.3.0.4", "br0", ""},
			{"10.4.0.1", "br0", ""},
		} {
			own := strings.Fields(c.addresses)
			booter := p.Anonymous.WithToken(p.JoinBooter(own[0], "a", "b", "c").Booter)
			p.OK(booter.ReportBooter(ctx, api.BooterStatus{Booter: own[0], Address: own[0], OtherAddresses: own[1:]}))
			seen := []api.Sighting{{MAC: MachineNo(i + 1).MAC, Interface: c.iface, At: p.Clock()}}
			records, err := booter.ReportSightings(ctx, own[0], seen)
			if p.OK(err); len(records) != 1 || records[0].Address != c.want {
				p.Errorf("%+v: got %+v", c, records)
			}
		}
	})
}

func TestServiceTagProbe(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		p := SitePolicy()
		p.EnrollmentImage = nil
		p.Allow = []api.AllowEntry{{ServiceTag: "abc123"}}
		Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(ctx, p))
		good, bad, mute := MachineNo(1).MAC, MachineNo(2).MAC, MachineNo(3).MAC
		for _, mac := range []string{good, bad, mute} {
			if r := mustSight(t, s, api.Sighting{MAC: mac}); r.State != api.Discovered || !r.Probe || r.Address == "" {
				t.Fatalf("not probed: %+v", r)
			}
			mustSight(t, s, api.Sighting{MAC: mac}) // DHCP clients retransmit
		}
		if r := mustSight(t, s, api.Sighting{MAC: good, ServiceTag: "ABC123"}); r.State != api.Enrolling || r.Probe || r.Address != "10.77.0.100" {
			t.Errorf("matched: %+v", r)
		}
		if r := mustSight(t, s, api.Sighting{MAC: bad, ServiceTag: "XYZ"}); r.State != api.Discovered || r.Probe || r.Address != "" || !strings.Contains(r.Note, "allowlist") {
			t.Errorf("not matched: %+v", r)
		}
		if r := mustSight(t, s, api.Sighting{MAC: bad}); r.Probe || r.Address != "" {
			t.Errorf("probed again though its tag is known: %+v", r)
		}
		if done := Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime.Add(lifecycle.ProbeDeadline))); done != (expiry.Expired{Probes: 1}) {
			t.Errorf("%+v", done)
		}
		if r := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, mute)); r.Probe || r.Address != "" || r.Note == "" {
			t.Errorf("after the deadline: %+v", r)
		}
		// Once the tag is allowed, the next request is admitted.
		p.Allow = append(p.Allow, api.AllowEntry{ServiceTag: "xyz"})
		Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(ctx, p))
		if r := mustSight(t, s, api.Sighting{MAC: bad}); r.State != api.Enrolling || r.Note != "" {
			t.Errorf("%+v", r)
		}
		CheckStore(t, s)
	})
}

func TestBootRecordOperatorActions(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		mac := MachineNo(1).MAC
		r := Must[api.BootRecord](t)(s.At(StartTime, Ada).TransitionBootRecord(ctx, mac, lifecycle.Enroll))
		if r.State != api.Enrolling || r.Address != "10.77.0.100" || r.Provenance != "created by operator:ada" {
			t.Fatalf("%+v", r)
		}
		net := *r.Networking
		net.Resolvers = []string{"10.77.0.2"}
		image, rescue := "enroll", api.RescueMode
		r = Must[api.BootRecord](t)(s.At(StartTime, Ada).SetBootRecord(ctx, mac, api.BootChange{
			Mode: &rescue, AssignedImage: &image, KernelArgs: &[]string{"console=ttyS0"}, Networking: &net}))
		if r.Mode != api.RescueMode || !r.RescueUntil.Equal(StartTime.Add(api.DefaultRescueDuration)) || r.AssignedImage.Digest != DigestNo(1) || r.KernelArgs[0] != "console=ttyS0" || r.Networking.Resolvers[0] != "10.77.0.2" {
			t.Fatalf("%+v", r)
		}
		net.Address = "10.78.0.101/24"
		day, none := 100000, "nothing"
		for name, c := range map[string]struct {
			change api.BootChange
			field  string
		}{
			"destroys pools":  {api.BootChange{KernelArgs: &[]string{"quiet", "destroy_zpools=true"}}, "kernel_args[1]"},
			"rescue too long": {api.BootChange{Mode: &rescue, RescueFor: &day}, "rescue_seconds"},
			"no such image":   {api.BootChange{AssignedImage: &none}, "assigned_pi"},
			"another address": {api.BootChange{Networking: &net}, "networking.address"},
		} {
			_, err := s.At(StartTime, Ada).SetBootRecord(ctx, mac, c.change)
			WantCode(t, err, api.CodeInvalid)
			if !strings.Contains(err.Error(), c.field+":") {
				t.Errorf("%s: %v does not name %s", name, err, c.field)
			}
		}
		err := s.Images.DeleteImage(ctx, StartTime, Ada, "enroll")
		WantCode(t, err, api.CodeConflict)

		r = Must[api.BootRecord](t)(s.At(StartTime, Ada).TransitionBootRecord(ctx, mac, lifecycle.Decommission))
		if r.State != api.BootDecommissioned || r.Address == "" {
			t.Fatalf("%+v", r)
		}
		_, err = s.At(StartTime, Ada).TransitionBootRecord(ctx, mac, lifecycle.Enroll)
		WantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "reactivate") {
			t.Errorf("the error names no remedy: %v", err)
		}
		r = Must[api.BootRecord](t)(s.At(StartTime, Ada).TransitionBootRecord(ctx, mac, lifecycle.Reactivate))
		if r.State != api.Discovered || r.Address != "10.77.0.100" || r.Provenance == "" || r.ServerUUID != "" {
			t.Fatalf("%+v", r)
		}
		_, err = s.At(StartTime, Ada).TransitionBootRecord(ctx, mac, "explode")
		WantCode(t, err, api.CodeNotFound)
		_, err = s.At(StartTime, Ada).TransitionBootRecord(ctx, "no mac", lifecycle.Enroll)
		WantCode(t, err, api.CodeInvalid)
		CheckStore(t, s)
	})
}

func TestInvalidPolicyNamesField(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		for name, c := range map[string]struct {
			change func(*api.BootPolicy)
			field  string
		}{
			"no network":             {func(p *api.BootPolicy) { p.Networks[0].Prefix = "10.77.0.0" }, "networks[0].prefix"},
			"config escapes":         {func(p *api.BootPolicy) { p.NodeConfig = map[string]string{"a": "b", "x": "'; reboot; '"} }, "node_config.x"},
			"config sets the layout": {func(p *api.BootPolicy) { p.NodeConfig = map[string]string{"layout": "mirror"} }, "node_config.layout"},
			"host bits":              {func(p *api.BootPolicy) { p.Networks[0].Prefix = "10.77.0.1/24" }, "networks[0].prefix"},
			"IPv6":                   {func(p *api.BootPolicy) { p.Networks[0].Prefix = "fd00::/64" }, "networks[0].prefix"},
			"outside":                {func(p *api.BootPolicy) { p.Networks[0].End = "10.78.0.1" }, "networks[0].end"},
			"broadcast":              {func(p *api.BootPolicy) { p.Networks[0].End = "10.77.0.255" }, "networks[0].end"},
			"backwards":              {func(p *api.BootPolicy) { p.Networks[0].End = "10.77.0.50" }, "networks[0].end"},
			"gateway elsewhere":      {func(p *api.BootPolicy) { p.Networks[0].Gateway = "10.78.0.1" }, "networks[0].gateway"},
			"name":                   {func(p *api.BootPolicy) { p.Networks[0].Name = "a b" }, "networks[0].name"},
			"resolver":               {func(p *api.BootPolicy) { p.Networks[0].Resolvers = []string{"1.1.1.1", "dns"} }, "networks[0].resolvers[1]"},
			"overlap": {func(p *api.BootPolicy) {
				p.Networks = append(p.Networks, api.AdminNetwork{Name: "b", Prefix: "10.77.0.128/25", Start: "10.77.0.200", End: "10.77.0.201"})
			}, "networks[1].prefix"},
			"same name": {func(p *api.BootPolicy) {
				p.Networks = append(p.Networks, api.AdminNetwork{Name: "admin", Prefix: "10.78.0.0/24", Start: "10.78.0.2", End: "10.78.0.3"})
			}, "networks[1].name"},
			"both entries": {func(p *api.BootPolicy) { p.Allow = []api.AllowEntry{{ServiceTag: "a", MACPrefix: "52:54"}} }, "allow[0]"},
			"placeholder":  {func(p *api.BootPolicy) { p.Allow = []api.AllowEntry{{ServiceTag: "Default String"}} }, "allow[0].service_tag"},
			"no prefix":    {func(p *api.BootPolicy) { p.Allow = []api.AllowEntry{{MACPrefix: "5:54"}} }, "allow[0].mac_prefix"},
			"no image":     {func(p *api.BootPolicy) { p.EnrollmentImage = &api.ImageRef{Name: "gone"} }, "enrollment_pi"},
			"wrong digest": {func(p *api.BootPolicy) { p.RescueImage = &api.ImageRef{Name: "enroll", Digest: DigestNo(9)} }, "rescue_pi"},
		} {
			p := SitePolicy()
			c.change(&p)
			_, err := s.At(StartTime, Ada).SetBootPolicy(t.Context(), p)
			WantCode(t, err, api.CodeInvalid)
			if !strings.Contains(err.Error(), c.field+":") {
				t.Errorf("%s: %v does not name %s", name, err, c.field)
			}
		}
		// A policy that is read and written back keeps its image, even if the name now
		// refers to a newer one.
		Must[api.Image](t)(s.Images.SaveImage(t.Context(), StartTime, Ada, api.Image{Name: "enroll", Kind: api.LinuxImage, Digest: DigestNo(2)}, true))
		old := Must[api.BootPolicy](t)(s.Netboot.BootPolicy(t.Context()))
		same := Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(t.Context(), old))
		if *same.EnrollmentImage != *old.EnrollmentImage || same.EnrollmentImage.Digest != DigestNo(1) {
			t.Errorf("%+v became %+v", old.EnrollmentImage, same.EnrollmentImage)
		}
		if i := Must[api.Image](t)(s.Images.Image(t.Context(), "enroll")); i.Digest != DigestNo(2) {
			t.Errorf("the name resolves to %s", i.Digest)
		}
		if i := Must[api.Image](t)(s.Images.Image(t.Context(), DigestNo(1))); i.Name != "enroll" {
			t.Errorf("%+v", i)
		}
	})
}

func TestBooterFeedIsIncremental(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		AnnounceAndSurvey(t, s, b, StartTime)
		all := Must[api.BooterFeed](t)(s.Netboot.BooterFeed(ctx, BooterCaller, 0))
		if len(all.Records) != 1 || all.Policy == nil || len(all.Installs) != 0 {
			t.Fatalf("%+v", all)
		}
		none := Must[api.BooterFeed](t)(s.Netboot.BooterFeed(ctx, BooterCaller, all.Seq))
		if none.Seq != all.Seq || len(none.Records) != 0 || none.Policy != nil {
			t.Fatalf("%+v", none)
		}
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
		f := Must[api.BooterFeed](t)(s.Netboot.BooterFeed(ctx, BooterCaller, all.Seq))
		if f.Seq != all.Seq+1 || len(f.Installs) != 1 || f.Installs[0].Session != "s1" || f.Installs[0].Taken || !f.Installs[0].Deadline.Equal(StartTime.Add(api.SetupDeadline)) {
			t.Fatalf("%+v", f)
		}
		if f := Must[api.BooterFeed](t)(s.Netboot.BooterFeed(ctx, BooterCaller, 1<<40)); len(f.Records) != 1 || f.Policy == nil {
			t.Fatalf("a booter that is ahead of the store did not get the full state: %+v", f)
		}
		Must[api.BootRecord](t)(s.At(StartTime, Ada).TransitionBootRecord(ctx, b.MAC, lifecycle.Decommission))
		if f := Must[api.BooterFeed](t)(s.Netboot.BooterFeed(ctx, BooterCaller, f.Seq)); len(f.Records) != 1 || f.Records[0].State != api.BootDecommissioned {
			t.Fatalf("%+v", f)
		}
		AddBooter(t, s, "b1", "admin")
		if err := s.At(StartTime, BooterCaller).ReportBooter(ctx, api.BooterStatus{Booter: "b1", Seq: 3, Staged: []string{DigestNo(1)}}); err != nil {
			t.Fatal(err)
		}
		if bs := Must[[]api.BooterStatus](t)(s.Netboot.Booters(ctx)); len(bs) != 1 || bs[0].Seq != 3 || !bs[0].LastSeen.Equal(StartTime) {
			t.Fatalf("%+v", bs)
		}
	})
}

func TestHeartbeatsWriteNothing(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	SetUpSite(t, s)
	b := MachineNo(1)
	AnnounceAndSurvey(t, s, b, StartTime)
	CompleteSetup(t, s, b, StartTime)
	before, later := DumpDB(t, RawDB(t, s)), StartTime.Add(time.Hour)
	s.RecordHeartbeat(later, b.UUID)
	if DumpDB(t, RawDB(t, s)) != before {
		t.Error("a heartbeat wrote to the database")
	}
	if r := Must[api.Registration](t)(s.Registration.Registration(t.Context(), b.UUID)); !r.LastSeen.Equal(later) {
		t.Errorf("last seen %s", r.LastSeen)
	}
	head := Must[int64](t)(s.Head(t.Context()))
	if err := s.FlushLastSeen(t.Context(), later); err != nil {
		t.Fatal(err)
	}
	if ns := Must[[]api.Node](t)(api.All(t.Context(), s.Nodes.ListNodes, api.NodeFilter{})); !ns[0].LastSeen.Equal(later) {
		t.Errorf("%+v", ns[0])
	}
	if now := Must[int64](t)(s.Head(t.Context())); now != head {
		t.Error("heartbeats advanced the feed")
	}
}

// TestOtherDHCPServersAreAudited checks that a competing DHCP server is audited once, and
// again if it disappears and returns. Another booter does not count, nor does the
// server beside a proxy booter.
func TestOtherDHCPServersAreAudited(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		foreign := api.OtherDHCPServer{Address: "10.77.0.66", Differs: 1, MAC: "52:54:00:77:00:01", Offered: "10.77.0.201"}
		again, peer := foreign, api.OtherDHCPServer{Address: "10.77.0.2", Same: 7}
		again.Differs, again.Offered = 900, "10.77.0.202"
		AddBooter(t, s, "b1")
		for _, step := range []struct {
			name   string
			b      api.BooterStatus
			events int
		}{
			{"nobody", api.BooterStatus{Booter: "b1"}, 0},
			{"another booter", api.BooterStatus{Booter: "b1", OtherServers: []api.OtherDHCPServer{peer}}, 0},
			{"seen", api.BooterStatus{Booter: "b1", OtherServers: []api.OtherDHCPServer{peer, foreign}}, 1},
			{"still there", api.BooterStatus{Booter: "b1", OtherServers: []api.OtherDHCPServer{peer, again}}, 1},
			{"expected beside a proxy", api.BooterStatus{Booter: "b1", Proxy: true, OtherServers: []api.OtherDHCPServer{again}}, 1},
			{"competing again", api.BooterStatus{Booter: "b1", OtherServers: []api.OtherDHCPServer{again}}, 2},
			{"gone", api.BooterStatus{Booter: "b1"}, 2},
			{"back", api.BooterStatus{Booter: "b1", OtherServers: []api.OtherDHCPServer{foreign}}, 3},
		} {
			if err := s.At(StartTime, BooterCaller).ReportBooter(t.Context(), step.b); err != nil {
				t.Fatal(err)
			}
			if n := CountAuditEntries(t, s, "booter/b1", "second_dhcp_server"); n != step.events {
				t.Errorf("%s: %d events, want %d", step.name, n, step.events)
			}
		}
		es := Must[[]api.AuditEntry](t)(api.All(t.Context(), s.Audit, api.AuditFilter{Subject: "booter/b1"}))
		var d struct{ Server, Offered, MAC string }
		if err := json.Unmarshal(es[1].Detail, &d); err != nil || d.Server != foreign.Address || d.Offered != foreign.Offered || d.MAC != foreign.MAC {
			t.Errorf("%s %v", es[1].Detail, err)
		}
	})
}

func TestStaleChangesAreRefused(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		for _, arg := range []string{"quiet", "console=ttyS0"} { // the first time, neither has ever been stored
			policy := MustCall(p, p.Admin.BootPolicy)
			policy.Seq, policy.AnswerOnlyPXE = api.ExpectSeq(policy.Seq), !policy.AnswerOnlyPXE
			p.OK(ErrorOf(p.Admin.SetBootPolicy(ctx, policy)))
			if _, err := p.Admin.SetBootPolicy(ctx, policy); !api.IsStale(err) || !api.IsCode(err, api.CodeConflict) {
				p.Errorf("a policy based on %d: %v", policy.Seq, err)
			}

			const mac = "52:54:00:77:00:42"
			r, err := p.Admin.BootRecord(ctx, mac)
			p.OK(err)
			change := api.BootChange{KernelArgs: &[]string{arg}, Seq: api.ExpectSeq(r.Seq)}
			p.OK(ErrorOf(p.Admin.SetBootRecord(ctx, mac, change)))
			if _, err := p.Admin.SetBootRecord(ctx, mac, change); !api.IsStale(err) {
				p.Errorf("a change of a record based on %d: %v", change.Seq, err)
			}
		}
	})
}
