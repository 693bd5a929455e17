package fleet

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
registrations.claim_hash registrations.claim_used registrations.poll_hash root_passwords.last_nonce
declarations.digest own_declarations.digest node_reports.digest node_mirrors.digest collections.digest node_commands.key_hash
blueprints.document blueprints.report idempotency_keys.key_hash idempotency_keys.fingerprint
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
func openWithKeys(t *testing.T, s *Fleet, keys ...[]byte) (*Fleet, *keyFile, error) {
	url, file := s.DataSource(), &keyFile{keys: keys}
	if !s.Shared() {
		url = sqliteFile(t, s)
	}
	other, err := Open(t.Context(), store.Options{URL: url, LoadMasterKeys: file.load})
	if err == nil {
		t.Cleanup(func() { other.Close() })
	}
	return other, file, err
}

func mustOpenWithKeys(t *testing.T, s *Fleet, keys ...[]byte) (*Fleet, *keyFile) {
	t.Helper()
	other, file, err := openWithKeys(t, s, keys...)
	if err != nil {
		t.Fatal(err)
	}
	return other, file
}

func atStart() time.Time { return startTime }

// switchMasterKey begins a rotation to nextMasterKey, and returns the process that runs it.
func switchMasterKey(t *testing.T, s *Fleet) *Fleet {
	t.Helper()
	command, _ := mustOpenWithKeys(t, s, masterKey, nextMasterKey)
	must[bool](t)(command.ProposeMasterKey(t.Context(), startTime, ada))
	if err := command.SwitchMasterKey(t.Context(), startTime, ada); err != nil {
		t.Fatal(err)
	}
	return command
}

// binaryColumns returns the values of every binary column, by TABLE.COLUMN.
func binaryColumns(t *testing.T, s *Fleet) map[string][]string {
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
func fillSealedColumns(t *testing.T, s *Fleet) {
	ctx := t.Context()
	node := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(1).uuid)).NodeID
	execSQL(t, s, "UPDATE own_declarations SET fallback = sealed")
	execSQL(t, s, "UPDATE node_holds SET generation = 50")
	if err := s.At(startTime, api.Caller{NodeID: node}).SetLinkDigests(ctx, api.DeclarationDigests{Digests: map[string]string{}}); err != nil {
		t.Fatal(err)
	}
	request := must[[]api.LogRequest](t)(s.Delivery.PendingLogRequests(ctx, startTime, node))[0]
	must[bool](t)(s.Delivery.PutLogBatch(ctx, startTime, api.Caller{NodeID: node}, api.LogUpload{ID: request.ID, Seq: 1}))
	key := s.NewIdempotencyKey(ada, "k2", nil, "e2")
	must[api.CreatedKey](t)(s.At(startTime, ada).CreateKey(key.Bind(ctx), api.CreateKeyRequest{Scope: api.ScopeFull}))
	if err := s.SaveIdempotentResponse(ctx, startTime, key, "a response"); err != nil {
		t.Fatal(err)
	}
	if err := s.Write(ctx, "saving user data", startTime, ada, func(tx *store.Tx) error { return tx.SaveUserData(machineNo(1).uuid, "#cloud-config") }); err != nil {
		t.Fatal(err)
	}
	for i := range 40 { // more than a page
		must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "s"+strings.Repeat("x", i), api.SecretValue{Value: "v"}))
	}
}

func TestRotationReencryptsEveryColumn(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		fillAllTables(t, s)
		fillSealedColumns(t, s)
		before := binaryColumns(t, s)
		if done := must[store.Reencrypted](t)(switchMasterKey(t, s).Reencrypt(t.Context(), atStart, ada)); done.Unreadable > 0 {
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
		if _, _, err := openWithKeys(t, s, masterKey); !errors.Is(err, store.ErrWrongMasterKey) {
			t.Errorf("the old key: %v", err)
		}
		after, file := mustOpenWithKeys(t, s, nextMasterKey)
		if done := must[store.Reencrypted](t)(after.Reencrypt(t.Context(), atStart, ada)); done != (store.Reencrypted{}) {
			t.Errorf("with only the new key: %+v", done)
		}
		file.add(masterKey)
		if _, err := after.ProposeMasterKey(t.Context(), startTime, ada); !errors.Is(err, store.ErrNoNewMasterKey) {
			t.Errorf("a rotation back to the old key: %v", err)
		}
	})
}

func TestRotationKeepsDerivedValues(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, node := t.Context(), twoNodes(t, s)[0]
		must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: "one"}))
		declared := must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, declarationWithSecret("key")))
		code := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, machineNo(30).registerRequest())).ClaimCode
		key := s.NewIdempotencyKey(ada, "k", nil, "first")
		must[api.CreatedKey](t)(s.At(startTime, ada).CreateKey(key.Bind(ctx), api.CreateKeyRequest{Scope: api.ScopeFull}))
		if err := s.SaveIdempotentResponse(ctx, startTime, key, "a response"); err != nil {
			t.Fatal(err)
		}
		signed := must[string](t)(s.Signer.Sign(checkpoint.Checkpoint{Seq: 1, Hash: strings.Repeat("a", 64), At: startTime}))
		login, quorumKey := s.Vault.LookupKeys(startTime)[0].Login, s.QuorumKey

		must[store.Reencrypted](t)(switchMasterKey(t, s).Reencrypt(ctx, atStart, ada))
		s, _ = mustOpenWithKeys(t, s, nextMasterKey)

		must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: "one"}))
		if again := must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, declarationWithSecret("key"))); again.Generation != declared.Generation {
			t.Errorf("the same declaration became generation %d, from %d", again.Generation, declared.Generation)
		}
		must[checkpoint.Checkpoint](t)(s.Signer.Verify(signed))
		if len(quorumKey) == 0 || !quorumKey.Equal(s.QuorumKey) {
			t.Error("the key that signs for the quorums has changed")
		}
		must[api.Registration](t)(s.Registration.ApproveCode(ctx, startTime, ada, code))
		retry, response := s.NewIdempotencyKey(ada, "k", nil, "second"), ""
		_, err := s.At(startTime, ada).CreateKey(retry.Bind(ctx), api.CreateKeyRequest{Scope: api.ScopeFull})
		wantCode(t, err, api.CodeConflict)
		use := must[*store.IdempotencyKeyUse](t)(s.IdempotencyKeyUse(ctx, startTime, retry))
		if must[bool](t)(use.DecodeResponse(&response)); !use.SameRequest || response != "a response" {
			t.Errorf("replayed %q for %+v", response, use)
		}
		if keys := s.Vault.LookupKeys(startTime); len(keys) != 2 || bytes.Equal(keys[0].Login, login) || !bytes.Equal(keys[1].Login, login) {
			t.Error("want new logins under the new key, and those in progress under the old one")
		}
		if keys := s.Vault.LookupKeys(startTime.Add(2 * api.IdempotencyTTL)); len(keys) != 1 {
			t.Error("the old lookup keys never expire")
		}
	})
}

func TestRotationResumes(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		fillAllTables(t, s)
		switchMasterKey(t, s)
		for interruptions := 0; ; interruptions++ {
			for _, key := range [][]byte{masterKey, nextMasterKey} {
				if _, _, err := openWithKeys(t, s, key); err == nil && interruptions < 3 {
					t.Fatal("a half-rotated database opened with one key")
				}
			}
			command, _ := mustOpenWithKeys(t, s, masterKey, nextMasterKey)
			if !must[bool](t)(command.ProposeMasterKey(t.Context(), startTime, ada)) {
				t.Fatal("the rotation is not unfinished")
			}
			ctx, crash := context.WithCancel(t.Context())
			writes := 0
			done, err := command.Reencrypt(ctx, func() time.Time {
				if writes++; writes > 3 {
					crash()
				}
				return startTime
			}, ada)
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
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		command, _ := mustOpenWithKeys(t, s, masterKey, nextMasterKey)
		must[bool](t)(command.ProposeMasterKey(ctx, startTime, ada))
		if err := s.RefreshKeyring(ctx, startTime, "cp2"); err == nil {
			t.Error("the replica reports no problem")
		}
		if err := command.SwitchMasterKey(ctx, startTime, ada); err == nil || !strings.Contains(err.Error(), "cp2") {
			t.Errorf("switch: %v", err)
		}
		if err := s.RefreshKeyring(ctx, startTime, "cp2"); err != nil {
			t.Error(err)
		}
		must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: "one"}))
	})
}

// A replica that missed the whole rotation writes nothing with the old key, takes nothing for
// lost, and recovers without a restart.
func TestPausedReplicaIsFencedByRotation(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, node := t.Context(), twoNodes(t, s)[0]
		must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: "one"}))
		must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, declarationWithSecret("key")))
		paused, file := mustOpenWithKeys(t, s, masterKey)
		must[store.Reencrypted](t)(switchMasterKey(t, s).Reencrypt(ctx, atStart, ada))

		_, err := paused.At(startTime, ada).SetSecret(ctx, "other", api.SecretValue{Value: "two"})
		wantCode(t, err, api.CodeUnavailable)
		wantCode(t, paused.Write(ctx, "acting on a lost declaration", startTime, ada, func(tx *store.Tx) error {
			if _, err := paused.FindDeclaration(tx, node); !errors.Is(err, store.ErrUndecryptable) {
				t.Errorf("the declaration: %v", err)
			}
			return nil
		}), api.CodeUnavailable)
		wantCode(t, paused.CheckMasterKey(ctx), api.CodeUnavailable)

		file.add(nextMasterKey)
		must[api.Secret](t)(paused.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: "two"}))
		after, _ := mustOpenWithKeys(t, s, nextMasterKey)
		if n := must[delivery.PendingUpdates](t)(after.Delivery.PendingUpdates(ctx, node, 0)); n.Declaration == nil || n.Declaration.Values["secret_key"] != "two" {
			t.Errorf("delivered %+v", n.Declaration)
		}
	})
}

// A transaction that chose the old key before the switch does not leave a value under it.
func TestRotationWaitsForWriteInProgress(t *testing.T) {
	t.Parallel()
	s := openFleet(t, postgresURL(t))
	sealed, release, written := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	must[api.Secret](t)(s.At(startTime, ada).SetSecret(t.Context(), "key", api.SecretValue{Value: "one"}))
	go func() {
		written <- s.Write(t.Context(), "a slow write", startTime, ada, func(tx *store.Tx) error {
			_, err := tx.Seal([]byte("two"), "secret key")
			close(sealed)
			<-release
			return err
		})
	}()
	<-sealed
	_, err := rawDB(t, s).Exec("SELECT 1 FROM master_key FOR UPDATE NOWAIT")
	close(release)
	if err == nil {
		t.Error("the master key could be switched during the transaction")
	}
	if err := <-written; err != nil {
		t.Error(err)
	}
}
