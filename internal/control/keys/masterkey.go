package keys

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"filippo.io/age"
	"github.com/coreos/go-systemd/v22/daemon"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/task"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/ctxtime"
)

// offerTimeout is how long the replicas have to save a new master key.
const offerTimeout = 15 * time.Second

// keyState is a replica's part in rotations of the master key.
type keyState struct {
	identity *age.X25519Identity // receives new keys; nil if the key file is not musterd's to write
	rotating sync.Mutex
	writing  sync.Mutex // the key file
}

func (s *Service) MasterKey(ctx context.Context) (k api.MasterKeyStatus, err error) {
	if k.Fingerprint, k.Unfinished, err = s.MasterKeyState(ctx); err != nil {
		return k, err
	}
	all, err := s.KeyHolders(ctx)
	k.Holders = []api.KeyHolder{}
	for _, h := range all {
		k.Holders = append(k.Holders, h.KeyHolder)
	}
	return k, err
}

func (op Operations) RotateMasterKey(ctx context.Context) (none api.MasterKeyStatus, err error) {
	if err := op.History.CheckNotRecovering(ctx); err != nil { // the database may have lost an expunge
		return none, err
	}
	if !op.masterKey.rotating.TryLock() {
		return none, api.Problemf(api.CodeConflict, "another rotation of the master key is running; wait for it to finish")
	}
	defer op.masterKey.rotating.Unlock()
	_, unfinished, err := op.MasterKeyState(ctx)
	if err == nil && !unfinished {
		err = op.switchToNewKey(ctx)
	}
	if err == nil {
		_, err = op.Reencrypt(ctx, op.Now, op.by)
	}
	if err != nil {
		return none, err
	}
	return op.MasterKey(ctx)
}

// switchToNewKey creates a master key, and makes it current once every running replica has saved it.
func (op Operations) switchToNewKey(ctx context.Context) error {
	if op.masterKey.identity == nil {
		return api.Problemf(api.CodeConflict, "cannot rotate the master key: musterd does not write to the key file that it was given; use musterd rotate-master-key")
	}
	others, _, err := op.replicas.LoadReplicas(ctx)
	if err != nil {
		return err
	}
	others = slices.DeleteFunc(others, func(r api.Replica) bool { return r.Status != api.ReplicaRunning })
	key := make([]byte, 32)
	rand.Read(key)
	holders, err := op.OfferMasterKey(ctx, op.Now(), op.by, key, others)
	if err != nil {
		return err
	}
	if err := op.saveMasterKey(ctx, key); err != nil {
		return err
	}
	deadline := time.Now().Add(offerTimeout)
	for len(others) > 0 {
		switch waits, err := op.HasOffer(ctx, others[0].ID); {
		case err != nil:
			return err
		case !waits:
			others = others[1:]
		case time.Now().After(deadline):
			return api.Problemf(api.CodeConflict, "the replica on %s has not saved the new master key, so the old one stays in use; check muster admin replicas and its log, then try again", others[0].Host)
		case ctxtime.Sleep(ctx, task.Tick/4) != nil:
			return ctx.Err()
		}
	}
	if unfinished, err := op.ProposeMasterKey(ctx, op.Now(), op.by); err != nil || unfinished {
		return err
	}
	if op.Shared() {
		if err := ctxtime.Sleep(ctx, ObjectionTime); err != nil {
			return err
		}
	}
	err = op.SwitchMasterKey(ctx, op.Now(), op.by, holders...)
	if errors.Is(err, store.ErrReplicaLacksKey) {
		return api.Problemf(api.CodeConflict, "a replica that started meanwhile lacks the new master key, so the old one stays in use; try again")
	}
	return err
}

// NeededMasterKeys returns the keys in this replica's file that the database uses or may come to use.
func (s *Service) NeededMasterKeys(ctx context.Context) ([][]byte, error) {
	keys, err := ReadMasterKeys(s.cfg.KeyFile)
	if err != nil {
		return nil, err
	}
	return s.Store.NeededMasterKeys(ctx, keys)
}

// saveMasterKey adds a key to the key file, and drops those that earlier rotations replaced.
func (s *Service) saveMasterKey(ctx context.Context, key []byte) error {
	s.masterKey.writing.Lock()
	defer s.masterKey.writing.Unlock()
	keys, err := s.NeededMasterKeys(ctx)
	if err != nil || slices.ContainsFunc(keys, func(k []byte) bool { return bytes.Equal(k, key) }) {
		return err
	}
	return atomicfile.Replace(s.cfg.KeyFile, FormatMasterKeys(append(keys, key)), 0o600)
}

// acceptMasterKey saves a key that another replica has offered.
func (s *Service) acceptMasterKey(ctx context.Context) error {
	if s.masterKey.identity == nil {
		return nil
	}
	return s.Store.AcceptMasterKey(ctx, s.masterKey.identity, func(key []byte) error { return s.saveMasterKey(ctx, key) })
}

// ObjectionTime is how long running replicas have to report that they lack a proposed key.
const ObjectionTime = 3 * task.Tick

// RefreshKeys follows rotations that other processes perform. A running control plane calls it
// every second.
func (s *Service) RefreshKeys(ctx context.Context) error {
	host, _ := os.Hostname()
	if err := s.RefreshKeyring(ctx, s.Now(), fmt.Sprintf("on %s (%s)", host, s.cfg.Listen)); err != nil {
		return err
	}
	return s.RefreshAuthority(ctx)
}

// watchKeys calls RefreshKeys, and tells systemd if it succeeds. A watchdog restarts a replica that
// has lost its database or lacks the key. The module's unit then fetches both again.
func (s *Service) watchKeys(ctx context.Context) error {
	err := s.RefreshKeys(ctx)
	if err == nil {
		_, _ = daemon.SdNotify(false, daemon.SdNotifyWatchdog)
	}
	return err
}

// AcceptOffers lets this replica receive new master keys from others, if it may write the key file.
func (s *Service) AcceptOffers() (err error) {
	if s.cfg.OwnsKeyFile {
		s.masterKey.identity, err = age.GenerateX25519Identity()
	}
	return err
}
