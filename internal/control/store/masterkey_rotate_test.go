package store_test

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/store"
	"muster.internal/internal/proto/checkpoint"
)

var nextMasterKey = bytes.Repeat([]byte{9}, 32)

// plainColumns lists the binary columns that are not encrypted with the master key: hashes,
// nonces and compressed documents.
var plainColumns = strings.Fields(`
api_keys.secret_hash api_keys.old_hash tokens.secret_hash revoked_keys.secret_hash
enrollment_tokens.secret_hash enrollment_tokens.nonce_hash
registrations.code_hash registrations.code_used registrations.poll_hash root_passwords.last_nonce
declarations.digest own_declarations.digest node_reports.digest node_mirrors.digest sysinfos.refresh_digest collections.digest node_commands.key_hash
blueprints.document blueprints.report last_pass.report idempotency_keys.key_hash idempotency_keys.fingerprint
`)

// A keyFile stands in for a replica's master key file.
type keyFile struct {
	mu   sync.Mutex
	keys [][]byte
}

func (f *keyFile) add(key []byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.keys = append(f.keys, key)
}

func (f *keyFile) load(bool) ([][]byte, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.keys, nil
}

// openWithKeys opens s's database again, as another replica.
func openWithKeys(t *testing.T, s *Fixture, keys ...[]byte) (*Fixture, *keyFile, error) {
	url, file := s.DataSource(), &keyFile{keys: keys}
	if !s.Shared() {
		url = sqliteFile(t, s)
	}
	other, err := OpenFixture(t.Context(), store.Options{URL: url, LoadMasterKeys: file.load})
	if err == nil {
		t.Cleanup(func() { other.Close() })
	}
	return other, file, err
}

func mustOpenWithKeys(t *testing.T, s *Fixture, keys ...[]byte) (*Fixture, *keyFile) {
	t.Helper()
	other, file, err := openWithKeys(t, s, keys...)
	if err != nil {
		t.Fatal(err)
	}
	return other, file
}

func atStart() time.Time { return StartTime }

// switchMasterKey begins a rotation to nextMasterKey, and returns the process that runs it.
func switchMasterKey(t *testing.T, s *Fixture) *Fixture {
	t.Helper()
	command, _ := mustOpenWithKeys(t, s, MasterKey, nextMasterKey)
	Must[bool](t)(command.ProposeMasterKey(t.Context(), StartTime, Ada))
	if err := command.SwitchMasterKey(t.Context(), StartTime, Ada); err != nil {
		t.Fatal(err)
	}
	return command
}

// binaryColumns returns the values of every binary column, by TABLE.COLUMN.
func binaryColumns(t *testing.T, s *Fixture) map[string][]string {
	list := func(text string) (all []string) {
		rows, err := s.ReadPool().Query(text)
		if err != nil {
			t.Fatal(err)
		}
		defer rows.Close()
		for rows.Next() {
			var v []byte
			if err := rows.Scan(&v); err != nil {
				t.Fatal(err)
			}
			all = append(all, string(v))
		}
		return all
	}
	names := `SELECT m.name || '.' || c.name FROM sqlite_schema m, pragma_table_info(m.name) c WHERE m.type = 'table' AND lower(c.type) IN ('bytea', 'blob')`
	if s.Shared() {
		names = `SELECT table_name || '.' || column_name FROM information_schema.columns WHERE table_schema = 'public' AND data_type = 'bytea'`
	}
	all := map[string][]string{}
	for _, name := range list(names) {
		table, column, _ := strings.Cut(name, ".")
		all[name] = list("SELECT " + column + " FROM " + table + " WHERE length(" + column + ") > 0")
	}
	return all
}

// fillSealedColumns adds the encrypted values that fillAllTables leaves out.
func fillSealedColumns(t *testing.T, s *Fixture) {
	ctx := t.Context()
	node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
	ExecSQL(t, s, "UPDATE own_declarations SET fallback = sealed, verified = sealed")
	ExecSQL(t, s, "UPDATE node_holds SET generation = 50")
	if err := s.At(StartTime, api.Caller{NodeID: node}).SetLinkDigests(ctx, api.DeclarationDigests{Digests: map[string]string{}}); err != nil {
		t.Fatal(err)
	}
	request := Must[[]api.LogRequest](t)(s.Delivery.PendingLogRequests(ctx, StartTime, node))[0]
	Must[bool](t)(s.Delivery.PutLogBatch(ctx, StartTime, api.Caller{NodeID: node}, api.LogUpload{ID: request.ID, Seq: 1}))
	key := s.NewIdempotencyKey(Ada, "k2", nil, "e2")
	Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(key.Bind(ctx), api.CreateKeyRequest{Scope: api.ScopeFull}))
	if err := s.SaveIdempotentResponse(ctx, StartTime, key, "a response"); err != nil {
		t.Fatal(err)
	}
	if err := s.Write(ctx, "saving user data", StartTime, Ada, func(tx *store.Tx) error { return tx.SaveUserData(MachineNo(1).UUID, "#cloud-config") }); err != nil {
		t.Fatal(err)
	}
	for i := range 40 { // more than a page
		Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "s"+strings.Repeat("x", i), api.SecretValue{Value: "v"}))
	}
}

func TestRotationReencryptsEveryColumn(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		fillAllTables(t, s)
		fillSealedColumns(t, s)
		before := binaryColumns(t, s)
		if done := Must[store.Reencrypted](t)(switchMasterKey(t, s).Reencrypt(t.Context(), atStart, Ada)); done.Unreadable > 0 {
			t.Errorf("%d values were not decrypted; check the owners in store.SealedColumns", done.Unreadable)
		}
		for name, values := range binaryColumns(t, s) {
			isSealed := slices.ContainsFunc(store.SealedColumns, func(c *store.SealedColumn) bool { return c.Table+"."+c.Column == name })
			switch {
			case slices.Contains(plainColumns, name), name == "master_key.replaced_keys": // written by the rotation
			case !isSealed:
				t.Errorf("add %s to store.SealedColumns if it is encrypted, and otherwise to plainColumns", name)
			case len(values) == 0:
				t.Errorf("%s is empty; give it a value in fillSealedColumns", name)
			case slices.ContainsFunc(values, func(v string) bool { return slices.Contains(before[name], v) }):
				t.Errorf("%s still has a value under the old key", name)
			}
		}
		if _, _, err := openWithKeys(t, s, MasterKey); !errors.Is(err, store.ErrWrongMasterKey) {
			t.Errorf("the old key: %v", err)
		}
		after, file := mustOpenWithKeys(t, s, nextMasterKey)
		if done := Must[store.Reencrypted](t)(after.Reencrypt(t.Context(), atStart, Ada)); done != (store.Reencrypted{}) {
			t.Errorf("with only the new key: %+v", done)
		}
		file.add(MasterKey)
		if _, err := after.ProposeMasterKey(t.Context(), StartTime, Ada); !errors.Is(err, store.ErrNoNewMasterKey) {
			t.Errorf("a rotation back to the old key: %v", err)
		}
	})
}

func TestRotationKeepsDerivedValues(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, node := t.Context(), TwoNodes(t, s)[0]
		Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "key", api.SecretValue{Value: "one"}))
		declared := Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, DeclarationWithSecret("key")))
		code := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, MachineNo(30).RegisterRequest())).ApprovalCode
		key := s.NewIdempotencyKey(Ada, "k", nil, "first")
		Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(key.Bind(ctx), api.CreateKeyRequest{Scope: api.ScopeFull}))
		if err := s.SaveIdempotentResponse(ctx, StartTime, key, "a response"); err != nil {
			t.Fatal(err)
		}
		signed := Must[string](t)(s.Signer.Sign(checkpoint.Checkpoint{Seq: 1, Hash: strings.Repeat("a", 64), At: StartTime}))
		login, quorumKey := s.Vault.LookupKeys(StartTime)[0].Login, s.QuorumKey

		Must[store.Reencrypted](t)(switchMasterKey(t, s).Reencrypt(ctx, atStart, Ada))
		s, _ = mustOpenWithKeys(t, s, nextMasterKey)

		Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "key", api.SecretValue{Value: "one"}))
		if again := Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, DeclarationWithSecret("key"))); again.Generation != declared.Generation {
			t.Errorf("the same declaration became generation %d, from %d", again.Generation, declared.Generation)
		}
		Must[checkpoint.Checkpoint](t)(s.Signer.Verify(signed))
		if len(quorumKey) == 0 || !quorumKey.Equal(s.QuorumKey) {
			t.Error("the key that signs for the quorums has changed")
		}
		Must[api.Registration](t)(s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: code}))
		retry, response := s.NewIdempotencyKey(Ada, "k", nil, "second"), ""
		_, err := s.At(StartTime, Ada).CreateKey(retry.Bind(ctx), api.CreateKeyRequest{Scope: api.ScopeFull})
		WantCode(t, err, api.CodeConflict)
		use := Must[*store.IdempotencyKeyUse](t)(s.IdempotencyKeyUse(ctx, StartTime, retry))
		if Must[bool](t)(use.DecodeResponse(&response)); !use.SameRequest || response != "a response" {
			t.Errorf("replayed %q for %+v", response, use)
		}
		if keys := s.Vault.LookupKeys(StartTime); len(keys) != 2 || bytes.Equal(keys[0].Login, login) || !bytes.Equal(keys[1].Login, login) {
			t.Error("want new logins under the new key, and those in progress under the old one")
		}
		if keys := s.Vault.LookupKeys(StartTime.Add(2 * api.IdempotencyTTL)); len(keys) != 1 {
			t.Error("the old lookup keys never expire")
		}
	})
}

func TestRotationResumes(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		fillAllTables(t, s)
		switchMasterKey(t, s)
		for interruptions := 0; ; interruptions++ {
			for _, key := range [][]byte{MasterKey, nextMasterKey} {
				if _, _, err := openWithKeys(t, s, key); err == nil && interruptions < 3 {
					t.Fatal("a half-rotated database opened with one key")
				}
			}
			command, _ := mustOpenWithKeys(t, s, MasterKey, nextMasterKey)
			if !Must[bool](t)(command.ProposeMasterKey(t.Context(), StartTime, Ada)) {
				t.Fatal("the rotation is not unfinished")
			}
			ctx, crash := context.WithCancel(t.Context())
			writes := 0
			done, err := command.Reencrypt(ctx, func() time.Time {
				if writes++; writes > 3 {
					crash()
				}
				return StartTime
			}, Ada)
			if crash(); err == nil {
				if interruptions < 3 || done.Unreadable > 0 {
					t.Errorf("%+v after %d interruptions", done, interruptions)
				}
				return
			}
			if !errors.Is(err, context.Canceled) {
				t.Fatal(err)
			}
		}
	})
}

func TestRotationStopsIfReplicaLacksKey(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		command, _ := mustOpenWithKeys(t, s, MasterKey, nextMasterKey)
		Must[bool](t)(command.ProposeMasterKey(ctx, StartTime, Ada))
		if err := s.RefreshKeyring(ctx, StartTime, "cp2"); err == nil {
			t.Error("the replica reports no problem")
		}
		if err := command.SwitchMasterKey(ctx, StartTime, Ada); err == nil || !strings.Contains(err.Error(), "cp2") {
			t.Errorf("switch: %v", err)
		}
		if err := s.RefreshKeyring(ctx, StartTime, "cp2"); err != nil {
			t.Error(err)
		}
		Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "key", api.SecretValue{Value: "one"}))
	})
}

// A replica that missed the whole rotation writes nothing with the old key, takes nothing for
// lost, and recovers without a restart.
func TestPausedReplicaIsFencedByRotation(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, node := t.Context(), TwoNodes(t, s)[0]
		Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "key", api.SecretValue{Value: "one"}))
		Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, DeclarationWithSecret("key")))
		paused, file := mustOpenWithKeys(t, s, MasterKey)
		Must[store.Reencrypted](t)(switchMasterKey(t, s).Reencrypt(ctx, atStart, Ada))

		_, err := paused.At(StartTime, Ada).SetSecret(ctx, "other", api.SecretValue{Value: "two"})
		WantCode(t, err, api.CodeUnavailable)
		WantCode(t, paused.Write(ctx, "acting on a lost declaration", StartTime, Ada, func(tx *store.Tx) error {
			if _, err := paused.FindDeclaration(tx, node); !errors.Is(err, store.ErrUndecryptable) {
				t.Errorf("the declaration: %v", err)
			}
			return nil
		}), api.CodeUnavailable)
		WantCode(t, paused.CheckMasterKey(ctx), api.CodeUnavailable)

		file.add(nextMasterKey)
		Must[api.Secret](t)(paused.At(StartTime, Ada).SetSecret(ctx, "key", api.SecretValue{Value: "two"}))
		after, _ := mustOpenWithKeys(t, s, nextMasterKey)
		if n := Must[delivery.PendingUpdates](t)(after.Delivery.PendingUpdates(ctx, node, 0)); n.Declaration == nil || n.Declaration.Values["secret_key"] != "two" {
			t.Errorf("delivered %+v", n.Declaration)
		}
	})
}

// A transaction that chose the old key before the switch does not leave a value under it.
func TestRotationWaitsForWriteInProgress(t *testing.T) {
	t.Parallel()
	s := NewFixture(t, PostgresURL(t))
	sealed, release, written := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(t.Context(), "key", api.SecretValue{Value: "one"}))
	go func() {
		written <- s.Write(t.Context(), "a slow write", StartTime, Ada, func(tx *store.Tx) error {
			_, err := tx.Seal([]byte("two"), "secret key")
			close(sealed)
			<-release
			return err
		})
	}()
	<-sealed
	_, err := RawDB(t, s).Exec("SELECT 1 FROM master_key FOR UPDATE NOWAIT")
	close(release)
	if err == nil {
		t.Error("the master key could be switched during the transaction")
	}
	if err := <-written; err != nil {
		t.Error(err)
	}
}
