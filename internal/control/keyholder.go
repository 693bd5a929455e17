package control

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	"filippo.io/age"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/metrics"
)

const (
	// revocationTimeout limits one attempt to end a replica's database access.
	revocationTimeout = 20 * time.Second
	// offerTimeout is how long the replicas have to save a new master key.
	offerTimeout = 15 * time.Second
)

// keyState is a replica's part in rotations of the master key.
type keyState struct {
	identity *age.X25519Identity // receives new keys; nil if the key file is not musterd's to write
	rotating sync.Mutex
	writing  sync.Mutex // the key file
}

func (s session) MasterKey(ctx context.Context) (k api.MasterKeyStatus, err error) {
	if k.Fingerprint, k.Unfinished, err = s.store.MasterKeyState(ctx); err != nil {
		return k, err
	}
	all, err := s.store.KeyHolders(ctx)
	k.Holders = []api.KeyHolder{}
	for _, h := range all {
		k.Holders = append(k.Holders, h.KeyHolder)
	}
	return k, err
}

func (s session) AllowKeyHolder(ctx context.Context, nodeID string) (api.MasterKeyStatus, error) {
	return s.chooseKeyHolder(ctx, nodeID, true)
}

func (s session) DenyKeyHolder(ctx context.Context, nodeID string) (api.MasterKeyStatus, error) {
	return s.chooseKeyHolder(ctx, nodeID, false)
}

func (s session) chooseKeyHolder(ctx context.Context, nodeID string, allow bool) (api.MasterKeyStatus, error) {
	if err := s.store.ChooseKeyHolder(ctx, s.now(), s.by, nodeID, allow); err != nil {
		return api.MasterKeyStatus{}, err
	}
	return s.MasterKey(ctx)
}

func (s session) RotateMasterKey(ctx context.Context) (none api.MasterKeyStatus, err error) {
	if err := s.checkNotRecovering(ctx); err != nil { // the database may have lost an expunge
		return none, err
	}
	if !s.masterKey.rotating.TryLock() {
		return none, api.Problemf(api.CodeConflict, "another rotation of the master key is running; wait for it to finish")
	}
	defer s.masterKey.rotating.Unlock()
	_, unfinished, err := s.store.MasterKeyState(ctx)
	if err == nil && !unfinished {
		err = s.switchToNewKey(ctx)
	}
	if err == nil {
		_, err = s.store.Reencrypt(ctx, s.now, s.by)
	}
	if err != nil {
		return none, err
	}
	return s.MasterKey(ctx)
}

// switchToNewKey creates a master key, and makes it current once every running replica has saved it.
func (s session) switchToNewKey(ctx context.Context) error {
	if s.masterKey.identity == nil {
		return api.Problemf(api.CodeConflict, "cannot rotate the master key: musterd does not write to the key file that it was given; use musterd rotate-master-key")
	}
	others, _, err := s.loadReplicas(ctx)
	if err != nil {
		return err
	}
	others = slices.DeleteFunc(others, func(r api.Replica) bool { return r.Status != api.ReplicaRunning })
	key := make([]byte, 32)
	rand.Read(key)
	holders, err := s.store.OfferMasterKey(ctx, s.now(), s.by, key, others)
	if err != nil {
		return err
	}
	if err := s.saveMasterKey(ctx, key); err != nil {
		return err
	}
	deadline := time.Now().Add(offerTimeout)
	for len(others) > 0 {
		switch waits, err := s.store.HasOffer(ctx, others[0].ID); {
		case err != nil:
			return err
		case !waits:
			others = others[1:]
		case time.Now().After(deadline):
			return api.Problemf(api.CodeConflict, "the replica on %s has not saved the new master key, so the old one stays in use; check muster replicas and its log, then try again", others[0].Host)
		case ctxtime.Sleep(ctx, tickInterval/4) != nil:
			return ctx.Err()
		}
	}
	if unfinished, err := s.store.ProposeMasterKey(ctx, s.now(), s.by); err != nil || unfinished {
		return err
	}
	if s.store.Shared() {
		if err := ctxtime.Sleep(ctx, objectionTime); err != nil {
			return err
		}
	}
	err = s.store.SwitchMasterKey(ctx, s.now(), s.by, holders...)
	if errors.Is(err, store.ErrReplicaLacksKey) {
		return api.Problemf(api.CodeConflict, "a replica that started meanwhile lacks the new master key, so the old one stays in use; try again")
	}
	return err
}

// neededMasterKeys returns the keys in this replica's file that the database uses or may come to use.
func (c *Control) neededMasterKeys(ctx context.Context) ([][]byte, error) {
	keys, err := readMasterKeys(c.cfg.masterKeyFile())
	if err != nil {
		return nil, err
	}
	return c.store.NeededMasterKeys(ctx, keys)
}

// saveMasterKey adds a key to the key file, and drops those that earlier rotations replaced.
func (c *Control) saveMasterKey(ctx context.Context, key []byte) error {
	c.masterKey.writing.Lock()
	defer c.masterKey.writing.Unlock()
	keys, err := c.neededMasterKeys(ctx)
	if err != nil || slices.ContainsFunc(keys, func(k []byte) bool { return bytes.Equal(k, key) }) {
		return err
	}
	return atomicfile.Replace(c.cfg.masterKeyFile(), formatMasterKeys(append(keys, key)), 0o600)
}

// acceptMasterKey saves a key that another replica has offered.
func (c *Control) acceptMasterKey(ctx context.Context) error {
	if c.masterKey.identity == nil {
		return nil
	}
	return c.store.AcceptMasterKey(ctx, c.masterKey.identity, func(key []byte) error { return c.saveMasterKey(ctx, key) })
}

// SyncKeyHolders records on which node this replica runs, and ends the database access of nodes
// that are no longer trusted. Several replicas may call it at once.
func (c *Control) SyncKeyHolders(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, revocationTimeout)
	defer cancel()
	own, err := c.store.RecordOwnNode(ctx, c.now())
	if err != nil {
		return err
	}
	c.replicas.setNode(own)
	return c.store.RevokeKeyHolders(ctx, c.now())
}

func (s session) LinkReplica(ctx context.Context, r api.ReplicaRequest) (api.ReplicaSetup, error) {
	if err := s.admitReplicaRequest(ctx); err != nil {
		return api.ReplicaSetup{}, err
	}
	return s.store.SetUpReplica(ctx, s.now(), s.by, r, func() ([]byte, error) {
		keys, err := s.neededMasterKeys(ctx)
		return formatMasterKeys(keys), err
	})
}

func (s session) LinkReplicaProgram(ctx context.Context) (io.ReadCloser, error) {
	if err := s.admitReplicaRequest(ctx); err != nil {
		return nil, err
	}
	return s.store.OpenReplicaProgram(ctx, s.by)
}

func (s session) admitReplicaRequest(ctx context.Context) error {
	if err := s.limitReports(); err != nil {
		return err
	}
	return s.checkNotRecovering(ctx) // the database may have lost an expunge
}

var keyHoldersGauge = metrics.Gauge("muster_master_key_nodes", "Nodes that have the master key or may fetch it. `exposed` counts those that left with a key that is still in use.", "state")

func (c *Control) collectKeyHolders(s metrics.Scrape) {
	ctx, cancel := context.WithTimeout(context.Background(), scrapeTimeout)
	defer cancel()
	all, err := c.store.KeyHolders(ctx)
	if err != nil { // muster_database_up reports it
		return
	}
	counts := map[string]int{}
	for _, h := range all {
		if counts[string(h.State)]++; h.Exposed {
			counts["exposed"]++
		}
	}
	delete(counts, string(api.HolderReleased))
	addCounts(s, keyHoldersGauge, counts, string(api.HolderAllowed), string(api.HolderInstalled), string(api.HolderLeaving), string(api.HolderRevoking), "exposed")
}
