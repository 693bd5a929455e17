package store

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

const booterColumns = `addresses, name, key_id, enroll_key_id, networks, networks_seq`

var (
	booterStatusesQuery   = db.Define("booters/list", `SELECT name, networks, document, last_seen FROM booters ORDER BY name`)
	allBootersQuery       = db.Define("booters/identities", `SELECT `+booterColumns+` FROM booters ORDER BY name`)
	booterByNameQuery     = db.Define("booters/by-name", `SELECT `+booterColumns+` FROM booters WHERE name = $1`)
	booterByKeyQuery      = db.Define("booters/by-key", `SELECT `+booterColumns+` FROM booters WHERE key_id = $1 OR enroll_key_id = $1`)
	machineNetworksQuery  = db.Define("booters/machine-networks", `SELECT network FROM boot_records WHERE server_uuid = $1 AND server_uuid <> ''`)
	booterNetworksQuery   = db.Define("booters/set-networks", `UPDATE booters SET networks = $2, networks_seq = $3 WHERE name = $1`)
	setTokenNetworksQuery = db.Define("keys/set-networks", `UPDATE api_keys SET networks = $2 WHERE id = $1`)
	tokenNetworksQuery    = db.Define("keys/token-networks", `
SELECT id, networks FROM api_keys WHERE scope <> 'agent' AND scope = 'join' AND expires_at > $1 ORDER BY created_at, id`)
	getPolicyQuery = db.Define("policy/get", `SELECT document, seq FROM boot_policy WHERE id = 1`)
)

// A Booter is the record of a muster-booter that has joined the control plane.
type Booter struct {
	Name               string
	KeyID, EnrollKeyID string
	Networks           []string // the names of the networks that an admin has assigned to it
	NetworksSeq        int64    // the change feed position at which Networks last changed
	Addresses          []string // as the booter last reported them; they need not be in its Networks
}

// Serves reports whether the network is assigned to the booter. A nil Booter stands for a caller that
// is not a booter, and serves every network.
func (b *Booter) Serves(network string) bool { return b == nil || slices.Contains(b.Networks, network) }

func scanBooter(scan db.Scan) (*Booter, error) {
	b := new(Booter)
	var addresses string
	err := scan(&addresses, db.Fields(b))
	b.Addresses = strings.Fields(addresses)
	return b, err
}

func findBooter(from db.Querier, q *db.Query, key string) (*Booter, error) {
	b, _, err := db.CollectOne(from, q, []any{key}, scanBooter)
	return b, err
}

// FindBooter returns the booter with the given name, or nil.
func FindBooter(from db.Querier, name string) (*Booter, error) {
	return findBooter(from, booterByNameQuery, name)
}

// FindBooterOfKey returns the booter whose KeyID or EnrollKeyID is the given ID, or nil.
func FindBooterOfKey(from db.Querier, keyID string) (*Booter, error) {
	return findBooter(from, booterByKeyQuery, keyID)
}

// FindCallingBooter returns the booter that makes a request, or nil if the caller is not a booter.
// It fails if the booter has been removed since the request was authenticated.
func FindCallingBooter(from db.Querier, by api.Caller) (*Booter, error) {
	if by.Booter == "" {
		return nil, nil
	}
	b, err := FindBooterOfKey(from, by.KeyID)
	if err != nil {
		return nil, err
	}
	if b == nil {
		return nil, api.Problemf(api.CodeUnauthenticated, "booter %s has been removed, and its keys are revoked", by.Booter)
	}
	return b, nil
}

// FindJoinedBooters returns all booters, sorted by name.
func FindJoinedBooters(from db.Querier) ([]*Booter, error) {
	return db.Collect(from, allBootersQuery, nil, scanBooter)
}

// SaveBooterNetworks replaces the list of networks that are assigned to a booter. It records seq as the
// position of this change in the change feed.
func (t *Tx) SaveBooterNetworks(booter string, networks []string, seq int64) error {
	encoded, err := json.Marshal(networks)
	if err != nil {
		return err
	}
	return t.UpdateOne(booterNetworksQuery, booter, string(encoded), seq)
}

// FindTokenNetworks returns the networks of the booters' tokens that can still be used, by the ID of the token's key.
func (t *Tx) FindTokenNetworks() (map[string][]string, error) {
	all := map[string][]string{}
	err := t.Each(tokenNetworksQuery, []any{t.Now}, func(scan db.Scan) error {
		var id, encoded string
		if err := scan(&id, &encoded); err != nil {
			return err
		}
		var networks []string
		err := json.Unmarshal([]byte(encoded), &networks)
		all[id] = networks
		return err
	})
	return all, err
}

// SaveTokenNetworks replaces the list of networks that a booter will serve once it has joined with the given key.
func (t *Tx) SaveTokenNetworks(keyID string, networks []string) error {
	encoded, err := json.Marshal(networks)
	if err != nil {
		return err
	}
	return t.UpdateOne(setTokenNetworksQuery, keyID, string(encoded))
}

// RenameBooterNetworks renames networks in the list of every booter, and of every token for a new one.
// newName maps old names to new names; a name that it lacks stays unchanged.
func (t *Tx) RenameBooterNetworks(newName map[string]string, seq int64) error {
	renamed := func(old []string) []string {
		names := slices.Clone(old)
		for i, name := range names {
			names[i] = cmp.Or(newName[name], name)
		}
		slices.Sort(names)
		return slices.Compact(names)
	}
	booters, err := FindJoinedBooters(t)
	if err != nil {
		return err
	}
	for _, b := range booters {
		names := renamed(b.Networks)
		if slices.Equal(names, b.Networks) {
			continue
		}
		if err := t.SaveBooterNetworks(b.Name, names, seq); err != nil {
			return err
		}
	}
	tokens, err := t.FindTokenNetworks()
	if err != nil {
		return err
	}
	for id, networks := range tokens {
		if err := t.SaveTokenNetworks(id, renamed(networks)); err != nil {
			return err
		}
	}
	return nil
}

// FindBootersElsewhere reports, by booter name, whether the booter serves none of a machine's
// networks.
func FindBootersElsewhere(from db.Querier, serverUUID string) (map[string]bool, error) {
	networks, err := db.Select[string](from, machineNetworksQuery, serverUUID)
	if err != nil {
		return nil, err
	}
	all, err := FindJoinedBooters(from)
	elsewhere := map[string]bool{}
	for _, b := range all {
		elsewhere[b.Name] = api.IsElsewhere(b.Networks, networks...)
	}
	return elsewhere, err
}

// FindBooterStatuses returns the latest status of every booter, sorted by name. LastSeen is nil for a
// booter that has never reported.
func FindBooterStatuses(from db.Querier) ([]api.BooterStatus, error) {
	return db.Collect(from, booterStatusesQuery, nil, func(scan db.Scan) (b api.BooterStatus, err error) {
		var name, networks, document string
		var seen time.Time
		if err := scan(&name, &networks, &document, &seen); err != nil {
			return b, err
		}
		b.Staged = []string{}
		if document != "" {
			if err := json.Unmarshal([]byte(document), &b); err != nil {
				return b, fmt.Errorf("decoding the status of booter %s: %w", name, err)
			}
			b.LastSeen = &seen
		}
		b.Booter = name
		err = json.Unmarshal([]byte(networks), &b.Networks)
		return b, err
	})
}

// FindBooters returns the latest status of every booter that has reported, sorted by name.
func FindBooters(from db.Querier) ([]api.BooterStatus, error) {
	all, err := FindBooterStatuses(from)
	return slices.DeleteFunc(all, func(b api.BooterStatus) bool { return b.LastSeen == nil }), err
}

// MarkProxied sets Proxied in boot records that are read for anyone but a booter.
func MarkProxied(from db.Querier, records []api.BootRecord) error {
	booters, err := FindBooters(from)
	if err != nil {
		return err
	}
	sources := api.AddressSources(booters)
	for i := range records {
		records[i].Proxied = sources[records[i].Network] == api.FromSiteDHCP
	}
	return nil
}

// PublicBootRecord returns the API form of a boot record, with Proxied set.
func PublicBootRecord(from db.Querier, r *BootRecord) (api.BootRecord, error) {
	records := []api.BootRecord{r.Public()}
	err := MarkProxied(from, records)
	return records[0], err
}

// BootPolicySubject returns the subject of the boot policy's audit entries.
func BootPolicySubject() string { return "boot-policy" }

// FindBootPolicy returns the boot policy, or the default if none was set.
func FindBootPolicy(from db.Querier) (api.BootPolicy, error) {
	p := api.DefaultBootPolicy()
	var document string
	var seq int64
	found, err := from.Get(getPolicyQuery, nil, &document, &seq)
	if err != nil {
		return p, err
	}
	if !found {
		return p, nil
	}
	p = api.BootPolicy{}
	if err := json.Unmarshal([]byte(document), &p); err != nil {
		return p, fmt.Errorf("boot policy: %w", err)
	}
	p.Seq = seq
	return p, nil
}
