//go:build linux

package main

import (
	"context"
	"time"

	"muster.internal/bench/plane"
	"muster.internal/internal/testbed/pgtest"
)

// A cluster is the control plane under test.
type cluster struct {
	replicas []*plane.Musterd
	postgres *pgtest.Server // nil with SQLite
}

// startCluster starts the given number of musterd replicas on a private PostgreSQL server. If
// that number is 0, it starts a single musterd with SQLite. program is the path of musterd.
func startCluster(ctx context.Context, program string, replicas int) (_ *cluster, err error) {
	c, store := new(cluster), ""
	defer func() {
		if err != nil {
			c.close()
		}
	}()
	if replicas > 0 {
		if c.postgres, err = pgtest.StartWith(); err != nil {
			return nil, err
		}
		store = c.postgres.URL("postgres")
	}
	m, err := plane.StartOn(ctx, program, store)
	if err != nil {
		return nil, err
	}
	c.replicas = append(c.replicas, m)
	for len(c.replicas) < replicas {
		if m, err = m.StartReplica(ctx); err != nil {
			return nil, err
		}
		c.replicas = append(c.replicas, m)
	}
	return c, nil
}

func (c *cluster) close() {
	for _, m := range c.replicas {
		m.Close()
	}
	if c.postgres != nil {
		c.postgres.Stop()
	}
}

func (c *cluster) urls() (all []string) {
	for _, m := range c.replicas {
		all = append(all, m.URL())
	}
	return all
}

// readCPU returns the sum of the CPU times of the replicas that are running.
func (c *cluster) readCPU() (sum time.Duration) {
	for _, m := range c.replicas {
		cpu, _ := readCPUClock(m.Pid()) // readUsage reports a replica that has exited
		sum += cpu
	}
	return sum
}

// kill sends SIGKILL to every replica. PostgreSQL keeps running.
func (c *cluster) kill() error {
	for _, m := range c.replicas {
		if err := m.Kill(); err != nil {
			return err
		}
	}
	return nil
}

// serve restarts every replica.
func (c *cluster) serve(ctx context.Context) error {
	for _, m := range c.replicas {
		if err := m.Serve(ctx); err != nil {
			return err
		}
	}
	return nil
}

// readUsage returns the sum of the replicas' usage. It also resets their peak memory, so that the
// next call returns the peak since this call.
func (c *cluster) readUsage() (sum usage, err error) {
	for _, m := range c.replicas {
		u, err := readProcessUsage(m.Pid())
		if err != nil {
			return sum, err
		}
		if err := resetPeakMemory(m.Pid()); err != nil {
			return sum, err
		}
		sum.cpu += u.cpu
		sum.peak += u.peak
	}
	if c.postgres == nil {
		sum.database, err = readSQLiteSize(c.replicas[0].Dir)
		return sum, err
	}
	sum.postgresCPU = readFamilyCPU(c.postgres.Pid())
	err = c.postgres.Admin.QueryRow("SELECT pg_database_size(current_database())").Scan(&sum.database)
	return sum, err
}
