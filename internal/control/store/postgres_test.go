package store_test

import (
	"testing"

	. "muster.internal/internal/control/controltest"
)

// emptyPostgres creates a database without a schema.
func emptyPostgres(t testing.TB) string {
	t.Helper()
	c := ClusterOrSkip(t)
	return c.URL(c.Create(t, "template1"))
}
