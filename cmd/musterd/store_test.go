package main

import (
	"database/sql"
	"path/filepath"
	"strings"
	"testing"
)

func TestEveryCommandRefusesNewerSchema(t *testing.T) {
	t.Parallel()
	dir := newStateDir(t)
	raw, err := sql.Open("sqlite", filepath.Join(dir, "muster.db"))
	check(t, err)
	_, err = raw.Exec("INSERT INTO goose_db_version (version_id, is_applied) VALUES (9999, true)")
	check(t, err)
	check(t, raw.Close())
	recipient, _ := newBackupKey(t)
	for _, command := range []string{
		"key create --scope full", "reset-password admin", "rotate-master-key", "adopt-master-key",
		"backup --recipient " + recipient + " " + filepath.Join(t.TempDir(), "archive"), "--listen 127.0.0.1:0",
	} {
		wantRun(t, exitFailure, "schema version 9999, but this musterd knows only", append(strings.Fields(command), "--dir", dir)...)
	}
}

func TestStorePasswordIsNeverPrinted(t *testing.T) {
	t.Setenv("MUSTER_STORE", "host=127.0.0.1 port=1 user=app password=Tulip dbname=fleet")
	for _, c := range []struct {
		args string
		code int
		want string
	}{
		{"", exitFailure, "engine=PostgreSQL location=app@127.0.0.1:1/fleet"},
		{"--help", 0, "MUSTER_STORE"},
		{"key create --scope full", exitFailure, "open the store"},
		{"--store postgres:/app:Tulip@db", exitUsage, "neither"},
		{"key create --scope full --store postgres://app:x@Tulip@db", exitUsage, "percent-encode"},
		{"--store host=db password=Tulip", exitUsage, "in quotes"},
		{"reset-password --store host=db password=Tulip", exitUsage, "in quotes"},
		{"-store=postgres://app:Tulip@db", exitUsage, "in quotes"},
	} {
		code, stdout, stderr := runCommand(t, append(strings.Fields(c.args), "--dir", t.TempDir())...)
		if output := stdout + stderr; code != c.code || !strings.Contains(output, c.want) || strings.Contains(output, "Tulip") {
			t.Errorf("%q: exit %d, want %d and %q without the password:\n%s", c.args, code, c.code, c.want, output)
		}
	}
}
