package fleet

import (
	"database/sql"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/pressly/goose/v3"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/webhooks"
	"muster.internal/internal/domain/lifecycle"
)

var update = flag.Bool("update", false, "rewrite golden files; existing schema fixtures are never overwritten")

// unmigrated runs a test on a new, unmigrated database of each engine.
func unmigrated(t *testing.T, f func(t *testing.T, shared bool, url func(testing.TB) string)) {
	t.Run("sqlite", func(t *testing.T) { t.Parallel(); f(t, false, emptySQLite) })
	t.Run("postgres", func(t *testing.T) { t.Parallel(); f(t, true, emptyPostgres) })
}

// emptyPostgres creates a database without a schema.
func emptyPostgres(t testing.TB) string {
	t.Helper()
	c := clusterOrSkip(t)
	name := fmt.Sprintf("t%d", databases.Add(1))
	c.mustExec(t, "CREATE DATABASE "+name+" STRATEGY file_copy")
	return c.URL(name)
}

// loadFixture migrates a database to a past version, loads a fixture into it, and returns its
// rows. Fixtures are portable SQL, except that binary values use SQLite's x'00' syntax.
func loadFixture(t testing.TB, shared bool, url string, version int64, text string) (rows map[string][]row) {
	t.Helper()
	if err := db.WithMigrator(t.Context(), url, func(p *goose.Provider, db *sql.DB) {
		if _, err := p.UpTo(t.Context(), version); err != nil {
			t.Fatal(err)
		}
		if shared {
			text = regexp.MustCompile(`x'([0-9a-f]*)'`).ReplaceAllString(text, `'\x$1'`)
		}
		if _, err := db.Exec("BEGIN;\n" + text + "COMMIT"); err != nil {
			t.Fatal(err)
		}
		rows = fixtureRows(t, db, text)
	}); err != nil {
		t.Fatal(err)
	}
	return rows
}

// fixtureRows returns the rows of every table that a fixture inserts into.
func fixtureRows(t testing.TB, db *sql.DB, text string) map[string][]row {
	t.Helper()
	rows := map[string][]row{}
	for _, m := range regexp.MustCompile(`(?m)^INSERT INTO (\w+) `).FindAllStringSubmatch(text, -1) {
		if rows[m[1]] == nil {
			rows[m[1]] = rowsOf(t, db, m[1])
		}
	}
	return rows
}

// schemaVersions returns the version of each migration.
func schemaVersions(t testing.TB) (versions []int64) {
	t.Helper()
	for _, file := range must[[]string](t)(fs.Glob(db.Migrations, "migrations/*.sql")) {
		versions = append(versions, must[int64](t)(goose.NumericComponent(file)))
	}
	return versions
}

func fixturePath(version int64) string { return fmt.Sprintf("testdata/schema-%05d.sql", version) }

// TestWriteFixture writes the fixture for the current schema (go test
// ./internal/control/fleet -run WriteFixture -update), so that later versions can be
// tested against it. It never overwrites a fixture.
func TestWriteFixture(t *testing.T) {
	file := fixturePath(slices.Max(schemaVersions(t)))
	if _, err := os.Stat(file); err == nil || !*update {
		t.Skip("the fixture exists; to regenerate it for an unreleased schema, delete it first")
	}
	s, err := Open(t.Context(), store.Options{URL: sqliteURL(t), MasterKey: masterKey, Rand: rand.NewChaCha8([32]byte{1})})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	fillAllTables(t, s)
	var out strings.Builder
	out.WriteString("DELETE FROM audit_head;\nDELETE FROM blueprint_target;\n")
	db := rawDB(t, s)
	// Write referenced tables first.
	written := map[string]bool{}
	for _, table := range append([]string{"master_key", "installation_keys", "operators", "registrations", "nodes", "install_logs", "providers"}, tables...) {
		if written[table] {
			continue
		}
		written[table] = true
		rows := rowsOf(t, db, table)
		if len(rows) == 0 {
			t.Errorf("%s is empty: the fixture data must include a row for it", table)
		}
		for _, r := range rows {
			var values []string
			for _, c := range r.columns {
				values = append(values, r.values[c])
			}
			fmt.Fprintf(&out, "INSERT INTO %s (%s) VALUES (%s);\n", table, strings.Join(r.columns, ", "), strings.Join(values, ", "))
		}
	}
	if !t.Failed() {
		if err := os.WriteFile(file, []byte(out.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
}

// row is a table row, with each value as a SQLite literal.
type row struct {
	columns []string
	values  map[string]string
}

func rowsOf(t testing.TB, db *sql.DB, table string) (all []row) {
	t.Helper()
	rows, err := db.Query("SELECT * FROM " + table)
	if err != nil {
		t.Fatal(err)
	}
	defer rows.Close()
	types, err := rows.ColumnTypes()
	if err != nil {
		t.Fatal(err)
	}
	for rows.Next() {
		r, vs := row{values: map[string]string{}}, make([]any, len(types))
		for i := range vs {
			vs[i] = new(any)
		}
		if err := rows.Scan(vs...); err != nil {
			t.Fatal(err)
		}
		for i, c := range types {
			value := *vs[i].(*any)
			if n, ok := value.(int64); ok && strings.EqualFold(c.DatabaseTypeName(), "boolean") {
				value = n != 0
			}
			r.columns = append(r.columns, c.Name())
			r.values[c.Name()] = sqlLiteral(value)
		}
		all = append(all, r)
	}
	if err := rows.Err(); err != nil {
		t.Fatal(err)
	}
	return all
}

func sqlLiteral(v any) string {
	switch v := v.(type) {
	case nil:
		return "NULL"
	case []byte:
		return fmt.Sprintf("x'%x'", v)
	case bool:
		return fmt.Sprint(v)
	case int64:
		return fmt.Sprint(v)
	case string:
		return "'" + strings.ReplaceAll(v, "'", "''") + "'"
	}
	return "'" + fmt.Sprint(v) + "'"
}

// fillAllTables performs enough operations to give every table a row.
func fillAllTables(t testing.TB, s *Fleet) {
	t.Helper()
	ctx := t.Context()
	setUpSite(t, s)
	must[bool](t)(s.Auth.CreateFirstOperator(ctx, startTime, "ada", "correct horse battery"))
	must[api.Token](t)(s.Auth.LoginWithPassword(ctx, startTime, "", api.Login{Name: "ada", Password: "correct horse battery"}))
	mustSucceed(t, s.AddFirstAuthority(ctx, startTime, store.Authority{Generation: 1, Certificate: []byte("a certificate"), Key: []byte("a key")}))
	key := must[api.CreatedKey](t)(s.At(startTime, ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeBooter}))
	if err := s.Netboot.AuthorizeBooter(ctx, startTime, api.Caller{KeyID: key.ID, Scope: key.Scope}, "b1"); err != nil {
		t.Fatal(err)
	}
	announceAndSurvey(t, s, machineNo(1), startTime)
	completeSetup(t, s, machineNo(1), startTime)
	announceAndSurvey(t, s, machineNo(2), startTime)
	must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, machineNo(2).uuid, newApproval(t, s, machineNo(2), startTime)))
	must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, machineNo(3).registerRequest()))
	if err := s.Netboot.SaveBooterStatus(ctx, startTime, booterCaller, api.BooterStatus{Booter: "b1"}); err != nil {
		t.Fatal(err)
	}
	fillLaterTables(t, s)
}

// fillLaterTables fills the tables that were added after the first schema.
func fillLaterTables(t testing.TB, s *Fleet) {
	t.Helper()
	ctx := t.Context()
	must[api.Window](t)(s.At(startTime, ada).OpenWindow(ctx, api.EnrollmentWindow, api.OpenWindowRequest{Duration: 600}))
	issueToken(t, s, api.IssueEnrollmentTokenRequest{Comment: "rack 7"})
	must[api.AgentPackage](t)(s.Images.SavePackage(ctx, startTime, ada, api.PackageRef{Version: "1.0.0", Arch: "amd64", Format: api.DebPackage},
		api.PackageFile{Name: "muster-host_1.0.0_amd64.deb", Digest: "sha256:" + strings.Repeat("1", 64), Size: 1}))
	if err := s.Images.KeepBlobs(ctx, startTime, startTime.Add(time.Hour), "sha256:"+strings.Repeat("0", 64)); err != nil {
		t.Fatal(err)
	}
	must[api.RootPasswordSet](t)(s.At(startTime, ada).SetRootPassword(ctx, machineNo(1).uuid, api.RootPassword{Password: "a root password"}))
	must[api.SharedIdentity](t)(s.At(startTime, ada).AddSharedIdentity(ctx, api.SharedIdentity{Kind: api.SharedSerial, Value: "0123456789"}))
	if err := s.Netboot.SaveTraces(ctx, startTime, booterCaller, "b1", []api.BootTrace{{MAC: machineNo(1).mac, At: startTime, Steps: []api.BootStep{{Request: "discover", Packet: []byte{1, 2}}}}}); err != nil {
		t.Fatal(err)
	}
	must[api.ImportedMachines](t)(s.At(startTime, ada).ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{
		{Serial: machineNo(4).serial, Hostname: "box4"}, {Serial: "ABC123", MACs: []string{"52:54:00:aa:bb:cc"}, Hostname: "web9", Rack: "r9"}}}))
	setUpNode(t, s, machineNo(4), startTime)
	gone := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(4).uuid))
	must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, gone.NodeID, api.ExpungeRequest{Confirm: gone.ServerUUID, Reason: "its board is broken"}))
	node := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(1).uuid)).NodeID
	exerciseLink(t, s, node)
	confirmTestBMC(t, s, machineNo(1).uuid)
	if err := s.Power.PutSerialInput(ctx, startTime, ada, must[power.SerialSession](t)(s.Power.OpenSerialSession(ctx, startTime, ada, machineNo(1).uuid, api.SerialConsoleRequest{})).ID, api.SerialInput{Data: []byte("root\r")}); err != nil {
		t.Fatal(err)
	}
	if err := s.At(startTime, api.Caller{NodeID: node}).LinkHardware(ctx, hardwareWith(machineNo(1), poolDisks(machineNo(1))...)); err != nil {
		t.Fatal(err)
	}
	must[api.FirmwareMinimum](t)(s.At(startTime, ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Part: "Disk 9", Version: "1.1"}))
	must[api.Node](t)(s.At(startTime, ada).LabelNode(ctx, node, api.LabelChange{Set: map[string]string{"rack": "r1"}}))
	must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: "a secret"}))
	must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, declarationWithSecret("key")))
	insertPlacement(t, s, node, "p1", "service", "placed")
	must[api.Provider](t)(s.Grants.SaveProvider(ctx, startTime, ada, appProvider))
	must[api.Grant](t)(s.At(startTime, ada).GrantNode(ctx, node, api.CreateGrantRequest{Provider: "app", MemberOf: "rw"}))
	must[api.Claim](t)(s.At(startTime, ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod"}))
	must[api.NodeCommand](t)(s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandRekey))
	must[api.ModuleVersion](t)(s.At(startTime, ada).AddModule(ctx, api.AddModuleRequest{Module: motdModule("hello")}))
	b := childBlueprint(nil, "b1", []string{node}, []string{"p2 placed"})
	b.Nodes[0].Generation = 3 // after the declarations above
	b.Rollouts = []api.Rollout{{ID: "r1", Kind: api.RolloutModule, State: api.RolloutCompleted, Module: "web", To: api.Revision{Version: 1}, StartedAt: startTime, ProgressAt: startTime}}
	s.mustSetTarget(t, b)
	execSQL(t, s, "INSERT INTO secret_pins VALUES ('"+node+"', 'key', 1)")
	must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: "a newer secret"}))
	domain := "rack"
	must[api.QuorumPolicy](t)(s.At(startTime, ada).SetQuorumPolicy(ctx, api.QuorumPolicyChange{Enabled: new(true), Label: &domain, RecoveryKey: new(testRecoveryKey)}))
	must[api.QuorumAssignment](t)(s.At(startTime, api.Caller{NodeID: node}).LinkQuorum(ctx, api.QuorumReport{Key: make([]byte, 32), Addresses: []string{"10.0.0.1:7443"}}))
	if err := s.Quorums.AssignQuorums(ctx, startTime); err != nil {
		t.Fatal(err)
	}
	must[api.Budget](t)(s.At(startTime, ada).SetBudget(ctx, api.BudgetChange{Domain: &domain}))
	must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, startTime, api.SystemCaller, node, 9, errors.New("its agent is too old")))
	must[api.CreatedWebhook](t)(s.Webhooks.SaveWebhook(ctx, startTime, ada, api.AddWebhookRequest{Name: "alerts", URL: "https://example.net/events", Kinds: []string{"node"}}))
	must[api.WebhookDelivery](t)(s.At(startTime, ada).TestWebhook(s.NewIdempotencyKey(ada, "k1", nil, "e1").Bind(ctx), "alerts"))
	if err := s.Write(ctx, "losing a placement", startTime, api.SystemCaller, func(t *store.Tx) error {
		return webhooks.QueueHookCall(t, webhooks.HookCall{ID: "p9.1", Module: "db", URL: "https://example.net/gone", PlacementID: "p9", NodeID: node, Body: []byte("{}")})
	}); err != nil {
		t.Fatal(err)
	}
	execSQL(t, s, "INSERT INTO moves (move_id, placement_id, from_node, to_node, outcome, started_at, ended_at) VALUES ('m1', 'p1', 'n-gone', '"+node+"', 'done', 1, 2)")
	must[string](t)(s.Delivery.OpenLogStream(ctx, startTime, ada, must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Node, "", api.LogRequest{Tail: 10}))
	if err := s.Delivery.SaveLogExcerpts(ctx, startTime, node, delivery.HealthExcerpts, delivery.LogExcerpts{"p1": {"db: out of memory"}}); err != nil {
		t.Fatal(err)
	}
	if err := s.SaveReplica(ctx, api.Replica{ID: "r1", Host: "cp1", URL: "https://cp1:8443", Version: "1", StartedAt: startTime, LastSeen: startTime}); err != nil {
		t.Fatal(err)
	}
	execSQL(t, s, `INSERT INTO key_holders VALUES ('`+node+`', 'allowed', 1, 'operator:admin', '', '', '')`)
	execSQL(t, s, `INSERT INTO machine_erasures VALUES ('`+node+`', 'u1', FALSE, '{"ended_at":"2026-01-01T00:00:00Z"}')`)
	execSQL(t, s, `INSERT INTO erasures VALUES ('e1', '`+node+`', 'wwn 1', 'X1', 'canceled', 1, NULL, '{"erasure_id":"e1","state":"canceled"}')`)
	execSQL(t, s, "INSERT INTO recovery VALUES (1, FALSE, 2, 'the database was restored', 1, 1, '', '', FALSE)")
	execSQL(t, s, `INSERT INTO lost_changes VALUES ('ab', 2, '{"seq":2}')`)
	execSQL(t, s, "INSERT INTO node_holds VALUES ('"+node+"', 1, -1, TRUE, FALSE, NULL)")
	first := must[[]api.AuditEntry](t)(s.AuditAfter(ctx, 0, "", 1))
	if err := s.Events.RecordAuditArchive(ctx, startTime, db.Archive{First: 1, Last: 1, Hash: first[0].Hash, Digest: "sha256:" + first[0].Hash}, first); err != nil {
		t.Fatal(err)
	}
	execSQL(t, s, "INSERT INTO foreign_workloads VALUES ('"+machineNo(1).uuid+"', 'vm', 'theirs', 1, NULL, '')")
	execSQL(t, s, "INSERT INTO distinct_machines VALUES ('"+machineNo(1).uuid+"', '"+machineNo(8).uuid+"')")
}

// loadMachine returns a machine's lifecycle state and the loaded machine.
func loadMachine(t testing.TB, s *Fleet, uuid string) (st lifecycle.State, m *store.Machine) {
	t.Helper()
	if err := s.Snapshot(t.Context(), "looking", func(r *db.ReadTx) (err error) {
		m, err = store.FindMachine(r, uuid)
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return m.State(), m
}

// wantLifecycleState checks that the stored machine equals the result of applying events to
// before.
func wantLifecycleState(t testing.TB, s *Fleet, before lifecycle.State, uuid string, f lifecycle.Facts, events ...api.Event) {
	t.Helper()
	want := before
	for _, e := range events {
		var err error
		if want, err = lifecycle.Apply(want, e, -1, f); err != nil {
			t.Fatalf("%s: %v", e, err)
		}
	}
	have, _ := loadMachine(t, s, uuid)
	// The lifecycle rules do not determine which disks a plan names.
	for _, st := range []*lifecycle.State{&want, &have} {
		for i := range st.Disks {
			st.Disks[i].Planned = false
		}
	}
	if diff := cmp.Diff(want, have); diff != "" {
		t.Errorf("after %v (-want +stored):\n%s", events, diff)
	}
	checkStore(t, s)
}

var noBlockers = lifecycle.Facts{NothingPlaced: true, NoReservation: true, NoMove: true, Acknowledged: true, EnrollmentImage: true, Inventory: true, NothingRuns: true, Unclaimed: true}

// setUpNode sets up a machine and brings its node into service.
func setUpNode(t testing.TB, s *Fleet, b testMachine, now time.Time) capturedSecrets {
	t.Helper()
	announceAndSurvey(t, s, b, now)
	k := completeSetup(t, s, b, now)
	c := must[api.Caller](t)(s.Auth.VerifySecret(t.Context(), now, k.APIKey, ""))
	must[api.Registration](t)(s.At(now, c).Refresh(t.Context(), api.RefreshRequest{Epoch: 1, Sysinfo: b.sysinfo(), Version: "1"}))
	if _, m := loadMachine(t, s, b.uuid); m.Node.State != api.NodeInService {
		t.Fatalf("node: %+v", m.Node)
	}
	return k
}

func (s *Fleet) mustExpire(t testing.TB, now time.Time) {
	t.Helper()
	if _, err := s.Expiry.Expire(t.Context(), now); err != nil {
		t.Fatal(err)
	}
}

// insertPlacement inserts a placement row directly, without a blueprint.
func insertPlacement(t testing.TB, s *Fleet, node, id, kind, state string) {
	t.Helper()
	execSQL(t, s, fmt.Sprintf("INSERT INTO placements (placement_id, node_id, disk_id, module, kind, state, created_at, seq) VALUES ('%s', '%s', '', 'web', '%s', '%s', 1, 1)", id, node, kind, state))
}
