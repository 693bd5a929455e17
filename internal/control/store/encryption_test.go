package store_test

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// A full machine lifecycle leaves no secret in the clear in any column, the audit log
// or the database files.
func TestNoSecretIsStoredInTheClear(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		password := "correct horse battery"
		Must[bool](t)(s.Auth.CreateFirstOperator(ctx, StartTime, "ada", password))
		tok := Must[api.Token](t)(s.Auth.LoginWithPassword(ctx, StartTime, "", api.Login{Name: "ada", Password: password}))
		key := Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull}))
		c := MachineNo(2)
		reply := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, c.RegisterRequest()))
		Must[api.Registration](t)(s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode}))
		st := Must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, StartTime, Anonymous, reply.PollToken))
		open2 := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, MachineNo(3).RegisterRequest()))

		b := MachineNo(1)
		AnnounceAndSurvey(t, s, b, StartTime)
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
		var failed CapturedSecrets
		Must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, StartTime, BooterCaller, b.UUID, api.TakeRequest{Attempt: 1, Session: "s1"}, failed.Seal))
		if err := s.At(StartTime, BooterCaller).SetupFailed(ctx, b.UUID, api.SetupOutcome{Attempt: 1, Reason: "rabbitmq=guest:planted-bus-password:10.0.0.1:5672 refused"}); err != nil {
			t.Fatal(err)
		}
		g := Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
		var k CapturedSecrets
		Must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, StartTime, BooterCaller, b.UUID, api.TakeRequest{Attempt: g.Attempt, Session: "s1"}, k.Seal))
		proof := k.Proof(b, g.Attempt)
		log := "muster.bus=guest:planted-bus-password:10.0.0.1:5672\nMUSTER-SETUP-COMPLETE attempt=2 proof=" + proof + "\nok\n"
		if err := s.At(StartTime, BooterCaller).SetupComplete(ctx, b.UUID, api.SetupOutcome{Attempt: g.Attempt, Proof: proof, Log: log}); err != nil {
			t.Fatal(err)
		}
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, c.UUID, lifecycle.Disable))

		secrets := map[string]string{
			"password": password, "token": tok.Token[17:], "key": key.Secret[17:], "agent key": st.APIKey[17:], "setup key": k.APIKey[17:], "failed setup's key": failed.APIKey[17:],
			"poll token": reply.PollToken, "open poll token": open2.PollToken,
			"approval code": strings.ReplaceAll(open2.ApprovalCode, "-", ""), "shown approval code": open2.ApprovalCode, "proof": proof,
			"root password": "planted-shadow-hash", "bus password": "planted-bus-password", "master key": string(MasterKey),
			"log key": string(k.Tickets.Log), "move key": string(k.Tickets.Move), "metadata key": string(k.Tickets.Metadata), "proof key": string(k.ProofKey),
		}
		haystacks := map[string]string{"the tables": DumpDB(t, RawDB(t, s))}
		if !s.Shared() {
			file := sqliteFile(t, s)
			for _, suffix := range []string{"", "-wal"} {
				b, err := os.ReadFile(file + suffix)
				if err != nil && !os.IsNotExist(err) {
					t.Fatal(err)
				}
				haystacks["the file"+suffix] = string(b)
			}
		}
		for where, text := range haystacks {
			for name, secret := range secrets {
				for _, encoded := range []string{secret, hex.EncodeToString([]byte(secret)), base64.StdEncoding.EncodeToString([]byte(secret)), base64.RawURLEncoding.EncodeToString([]byte(secret))} {
					if len(encoded) >= 6 && strings.Contains(text, encoded) {
						t.Errorf("the %s can be read in %s", name, where)
					}
				}
			}
		}
		// With the master key, the ticket keys can still be read.
		if got := Must[registration.TicketKey](t)(s.Registration.TicketKey(ctx, StartTime, Ada, b.UUID, "log")).Key; !bytes.Equal(got, k.Tickets.Log) {
			t.Error("the log key does not round-trip")
		}
		if s.Shared() {
			return
		}
		otherKeyStore, err := OpenFixture(ctx, store.Options{URL: sqliteFile(t, s), MasterKey: bytes.Repeat([]byte{8}, 32), SkipMasterKeyCheck: true})
		if err != nil {
			t.Fatal(err)
		}
		defer otherKeyStore.Close()
		if _, err := otherKeyStore.Registration.TicketKey(ctx, StartTime, Ada, b.UUID, "log"); err == nil {
			t.Error("a different master key decrypted the ticket key")
		}
	})
}

func TestSQLiteFileIsPrivate(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	for _, suffix := range []string{"", "-wal", "-shm"} {
		fi, err := os.Stat(sqliteFile(t, s) + suffix)
		if err != nil {
			t.Fatal(err)
		}
		if fi.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s is accessible to other users: %v", fi.Name(), fi.Mode())
		}
	}
}

// A secret is delivered only to the nodes that refer to it, and cannot be removed while
// any does.
func TestSecrets(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		set := func(name, value string) {
			Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, name, api.SecretValue{Value: value}))
		}
		wantDelivered := func(want string) {
			t.Helper()
			if n := Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0)); fmt.Sprint(n.Generation, n.Declaration.Values) != want {
				t.Errorf("delivered %d %v, want %s", n.Generation, n.Declaration.Values, want)
			}
		}
		for name, value := range map[string]string{"Key": "x", "empty": "", "binary": "\xff", "long": strings.Repeat("x", api.MaxSecret+1)} {
			_, err := s.At(StartTime, Ada).SetSecret(ctx, name, api.SecretValue{Value: value})
			WantCode(t, err, api.CodeInvalid)
		}
		m := MotdModule("")
		m.Resources = DeclarationWithSecret("other").Resources
		_, err := s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: m})
		WantCode(t, err, api.CodeInvalid)
		_, err = s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, DeclarationWithSecret("key"))
		WantCode(t, err, api.CodeInvalid)

		set("key", "planted1")
		Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, DeclarationWithSecret("key")))
		set("key", "planted1")
		set("other", "planted3")
		wantDelivered("1 map[secret_key:planted1]")
		set("key", "planted2")
		wantDelivered("2 map[secret_key:planted2]")
		Must[api.ModuleVersion](t)(s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: m}))
		all := Must[[]api.Secret](t)(api.All(ctx, s.Secrets.Secrets, api.SecretFilter{}))
		if len(all) != 2 || all[0].Version != 2 || len(all[0].Nodes) != 1 || len(all[1].Modules) != 1 {
			t.Errorf("%+v", all)
		}
		shown := fmt.Sprint(all, Must[api.NodeDeclaration](t)(s.Delivery.LoadDeclaration(ctx, node)))
		db := RawDB(t, s)
		for _, table := range Tables {
			shown += fmt.Sprint(rowsOf(t, db, table))
		}
		if strings.Contains(shown, "planted") || strings.Contains(shown, hex.EncodeToString([]byte("planted"))) {
			t.Error("a secret value is readable")
		}

		WantCode(t, s.At(StartTime, Ada).RemoveSecret(ctx, "key"), api.CodeConflict)
		WantCode(t, s.At(StartTime, Ada).RemoveSecret(ctx, "other"), api.CodeConflict)
		Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, DeclarationWithSecret("other")))
		if err := s.At(StartTime, Ada).RemoveSecret(ctx, "key"); err != nil {
			t.Error(err)
		}
		WantCode(t, s.At(StartTime, Ada).RemoveSecret(ctx, "key"), api.CodeNotFound)
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, node, api.ExpungeRequest{Confirm: MachineNo(1).UUID, Reason: "stolen"}))
		if all := Must[[]api.Secret](t)(api.All(ctx, s.Secrets.Secrets, api.SecretFilter{})); len(all[0].Nodes) > 0 {
			t.Errorf("an expunged node is still listed as a user: %+v", all)
		}
		CheckStore(t, s)
	})
}

// A file keeps its pinned version of a secret until the planner changes the pin, and the
// value is deleted when nothing refers to it any more.
func TestSecretVersions(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		set := func(value string) {
			Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "key", api.SecretValue{Value: value}))
		}
		pinning := func(parent *api.Blueprint, id string, generation, version int64) *api.Blueprint {
			b := ChildBlueprint(parent, id, nodes, []string{"p1 placed"})
			b.Nodes[0].Generation, b.Nodes[0].Placements[0].Secrets = generation, map[string]int64{"key": version}
			return b
		}
		publish := func(b *api.Blueprint, more ...resource.Resource) {
			t.Helper()
			d := DeclarationWithSecret("key")
			d.Generation, d.Resources = b.Nodes[0].Generation, append(d.Resources, more...)
			d.SecretVersions = map[resource.Ref]map[string]int64{"file:/etc/key": b.Nodes[0].Placements[0].Secrets}
			if err := s.Planning.PublishDeclaration(ctx, StartTime, api.SystemCaller, nodes[0], b.ID, d); err != nil {
				t.Fatal(err)
			}
		}
		want := func(generation int64, files string, retained int) {
			t.Helper()
			d := Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, nodes[0], 0)).Declaration
			if err := d.ValidateForDelivery(); err != nil || d.SecretVersions != nil {
				t.Errorf("delivered versions %v: %v", d.SecretVersions, err)
			}
			var texts []string
			for _, r := range d.Resources {
				texts = append(texts, Must[string](t)(r.File.Text(d.Values)))
			}
			if got, rows := strings.Join(texts, " "), len(rowsOf(t, RawDB(t, s), "secret_versions")); d.Generation != generation || got != files || rows != retained {
				t.Errorf("generation %d has %q with %d earlier values; want %d, %q and %d", d.Generation, got, rows, generation, files, retained)
			}
		}

		set("one")
		set("two")
		_, err := s.Planning.AdvanceTarget(ctx, StartTime, Ada, pinning(nil, "stale", 1, 1), api.PlanReport{}, time.Time{})
		WantCode(t, err, api.CodeConflict)
		b1 := s.MustSetTarget(t, pinning(nil, "b1", 1, 2))
		WantCode(t, s.At(StartTime, Ada).RemoveSecret(ctx, "key"), api.CodeConflict)
		set("three") // only the blueprint pins version 2
		publish(b1)
		set("four")
		want(1, "two", 1)
		if newest := Must[planning.FleetState](t)(s.Planning.NewFleetReader().Read(ctx, StartTime)).Secrets["key"]; newest != 4 {
			t.Errorf("the planner sees version %d, want 4", newest)
		}

		b2 := s.MustSetTarget(t, pinning(b1, "b2", 2, 2))
		publish(b2, resource.Resource{File: &resource.File{Path: "/etc/unpinned", Secret: true, Template: "{{secret_key}}"}})
		want(2, "two four", 1)
		set("five")
		want(3, "two five", 1)

		b3 := s.MustSetTarget(t, pinning(b2, "b3", 4, 5))
		want(3, "two five", 1) // only the node pins version 2
		publish(b3)
		want(4, "five", 0)

		set("six")
		b4 := pinning(b3, "b4", 5, 6)
		b4.Nodes[0].Placements[0].Changes = []api.InputChange{{Rollout: "r1", Name: "secret_key", From: "5", To: "6"}}
		publish(s.MustSetTarget(t, b4))
		want(5, "six", 1) // only an undo needs version 5
		s.MustSetTarget(t, pinning(b4, "b5", 5, 6))
		want(5, "six", 0)
	})
}
