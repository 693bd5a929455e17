package store_test

import (
	"strings"
	"testing"

	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/testbed"
)

func sqliteFile(t testing.TB, s *Fixture) (file string) {
	t.Helper()
	if err := s.ReadPool().QueryRow("PRAGMA database_list").Scan(new(int), new(string), &file); err != nil {
		t.Fatal(err)
	}
	if file == "" {
		testbed.RunsElsewhere(t, "on the engines that have a file")
	}
	return file
}

func replaceUUID(sysinfo, from, to string) string { return strings.ReplaceAll(sysinfo, from, to) }
