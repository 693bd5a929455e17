package scenario

import (
	"context"
	"slices"
)

// Shrink removes steps from a failing scenario for as long as it still fails in the
// same way, using at most maxRuns extra runs. It returns the smallest such scenario and
// its result.
func Shrink(ctx context.Context, s Scenario, maxRuns int) (Scenario, Result, error) {
	smallest, err := Run(ctx, s)
	if err != nil {
		return s, smallest, err
	}
	if len(smallest.Failures) == 0 {
		return s, smallest, nil
	}
	// Try to remove blocks of consecutive steps. The first pass uses blocks of half the scenario, and
	// each later pass halves the block size.
	for size := (len(s.Steps) + 1) / 2; size > 0; size /= 2 {
		for from := 0; from < len(s.Steps) && maxRuns > 0 && ctx.Err() == nil; {
			candidate := s
			candidate.Steps = slices.Concat(s.Steps[:from], s.Steps[min(from+size, len(s.Steps)):])
			maxRuns--
			r, err := Run(ctx, candidate)
			if err != nil {
				return s, smallest, err
			}
			if r.failureKind != smallest.failureKind || ctx.Err() != nil {
				from += size
				continue
			}
			s, smallest = candidate, r
		}
	}
	return s, smallest, nil
}
