package store

import (
	"encoding/json"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// BootPolicySubject returns the subject of the boot policy's audit entries.
func BootPolicySubject() string { return "boot-policy" }

var getPolicyQuery = db.Define("policy/get", `SELECT document, seq FROM boot_policy WHERE id = 1`)

// FindBootPolicy returns the boot policy, or the default if none was set.
func FindBootPolicy(from db.Querier) (api.BootPolicy, error) {
	p := api.DefaultBootPolicy()
	var document string
	var seq int64
	found, err := from.Get(getPolicyQuery, nil, &document, &seq)
	if err != nil || !found {
		return p, err
	}
	p = api.BootPolicy{}
	if err := json.Unmarshal([]byte(document), &p); err != nil {
		return p, fmt.Errorf("boot policy: %w", err)
	}
	p.Seq = seq
	return p, nil
}
