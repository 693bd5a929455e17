package clitest

import (
	"regexp"
	"testing"

	"muster.internal/internal/testbed"
)

// Buffer collects a running command's output. The zero value is empty.
type Buffer struct{ testbed.Buffer }

// WaitFor waits until the output matches pattern.
func (b *Buffer) WaitFor(t testing.TB, pattern string) {
	t.Helper()
	re := regexp.MustCompile(pattern)
	if !testbed.Poll(func() bool { return re.MatchString(b.String()) }) {
		t.Fatalf("timed out waiting for %q:\n%s", pattern, b.String())
	}
}
