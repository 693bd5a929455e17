package control

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/store"
)

// openAndMigrate opens the server's database. It migrates an older schema only after
// prepareMigration, because a migration stops the older replicas and cannot be undone.
func (c *Control) openAndMigrate(ctx context.Context, o store.Options) (*fleet.Fleet, error) {
	o.KeepSchema = true
	f, err := openFleet(ctx, c.cfg, o)
	var older *db.OlderSchemaError
	if !errors.As(err, &older) {
		return f, err
	}
	if err := c.prepareMigration(ctx, older.Version); err != nil {
		return nil, fmt.Errorf("the database was not migrated from schema version %d to %d: %w", older.Version, older.Known, err)
	}
	c.log.Info("migrating the database; older versions of musterd can no longer use it", "from_schema", older.Version, "to_schema", older.Known)
	o.KeepSchema = false
	return openFleet(ctx, c.cfg, o)
}

// prepareMigration checks that this replica has the master key, and copies a SQLite database.
func (c *Control) prepareMigration(ctx context.Context, version int64) error {
	masters, err := readMasterKeys(c.cfg.masterKeyFile())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	err = db.WithExport(ctx, c.cfg.storeURL(), func(e *db.Export) error {
		return e.EachChunkOf("master_key", func(rows db.Chunk) error { return store.CheckExportedMasterKeys(rows, masters) })
	})
	if errors.Is(err, store.ErrWrongMasterKey) {
		return fmt.Errorf("%s: %w", c.cfg.masterKeyFile(), err)
	}
	file := c.cfg.storeLocation().File
	if err != nil || file == "" {
		return err
	}
	// Earlier copies stay: after a migration that failed halfway, the previous musterd needs one of them.
	saved := fmt.Sprintf("%s.schema-%d", file, version)
	if err := db.CopySQLite(ctx, c.cfg.storeURL(), saved); err != nil {
		return fmt.Errorf("cannot copy it to %s: %w; check that the directory is writable and has room for a second copy", saved, err)
	}
	c.log.Info("saved a copy of the database; delete it when you no longer need to downgrade", "file", saved)
	return nil
}

// checkUpgrade counts the booters and agents that run another version than this replica. Older
// ones are supported, so only an agent that is known to be newer is a warning.
func (c *Control) checkUpgrade(ctx context.Context) (api.DoctorCheck, error) {
	booters, err := c.store.Booters(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	agents, err := c.store.CountAgentVersions(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	booterVersions, agentVersions, newer := map[string]int{}, map[string]int{}, 0
	for _, b := range booters {
		booterVersions[b.Version]++
	}
	for _, a := range agents {
		if agentVersions[a.Version] += a.Nodes; a.Capability > api.Capability {
			newer += a.Nodes
		}
	}
	if newer > 0 {
		return warningCheck("upgrade musterd first; muster node ls -o wide shows the agents' versions",
			"%s newer than musterd %s", api.Count(newer, "agent is", "agents are"), api.Build), nil
	}
	others := slices.Concat(describeOtherVersions("booter", booterVersions), describeOtherVersions("agent", agentVersions))
	if len(others) == 0 {
		return okCheck("every booter and agent runs %s", api.Build), nil
	}
	return okCheck("not on %s: %s", api.Build, strings.Join(others, ", ")), nil
}

// describeOtherVersions describes the counts of all versions but this program's, most common first.
func describeOtherVersions(program string, counts map[string]int) (parts []string) {
	versions := slices.SortedFunc(maps.Keys(counts), func(a, b string) int { return cmp.Or(counts[b]-counts[a], cmp.Compare(a, b)) })
	rest := 0
	for _, v := range versions {
		switch {
		case v == api.Build:
		case len(parts) == maxFindings:
			rest += counts[v]
		default:
			parts = append(parts, fmt.Sprintf("%s (%.64s)", api.Count(counts[v], program), cmp.Or(v, "version not reported")))
		}
	}
	if rest > 0 {
		parts = append(parts, api.Count(rest, program)+" (other versions)")
	}
	return parts
}
