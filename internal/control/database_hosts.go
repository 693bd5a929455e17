package control

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"

	"muster.internal/internal/control/db"
	"muster.internal/internal/sys/atomicfile"
)

// If a replicated module runs the database, its servers move. Each replica follows them in the
// blueprint, where a new one appears long before it can become the primary.

// databaseHostsFile, in the state directory, keeps the servers across a restart.
const databaseHostsFile = "database-hosts"

type databaseHosts struct {
	Store string   `json:"store"` // the configured location; another one makes Hosts obsolete
	Hosts []string `json:"hosts"`
}

func (c Config) configuredLocation() string {
	at, _ := db.ParseLocation(c.Store) // CheckStore reports the error
	return at.String()
}

// followedStore returns Store with the servers that were last seen.
func (c Config) followedStore() string {
	var saved databaseHosts
	text, err := os.ReadFile(filepath.Join(c.Dir, databaseHostsFile))
	if err != nil || json.Unmarshal(text, &saved) != nil || saved.Store != c.configuredLocation() || len(saved.Hosts) == 0 {
		return c.Store
	}
	return db.WithHosts(c.Store, saved.Hosts)
}

// followDatabase connects to the nodes on which the database's module is placed now.
func (c *Control) followDatabase(ctx context.Context) error {
	hosts, err := c.store.DatabaseHosts(ctx, c.now())
	if err != nil || len(hosts) == 0 {
		return err
	}
	servers := c.store.Servers()
	if slices.Equal(hosts, servers.Hosts) {
		return nil
	}
	if err := c.store.SetHosts(hosts); err != nil {
		return err
	}
	c.log.Info("the database's servers have changed", "hosts", hosts)
	text, _ := json.Marshal(databaseHosts{c.cfg.configuredLocation(), hosts}) // strings only
	return atomicfile.Replace(filepath.Join(c.cfg.Dir, databaseHostsFile), text, 0o600)
}
