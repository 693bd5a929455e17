package machines_test

import (
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

// numbersUpTo begins a statement that can select n, from 1 to last, from the table numbers.
func numbersUpTo(last int) string {
	return fmt.Sprintf("WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < %d) ", last)
}

func TestBooterHasItsOwnNICQuota(t *testing.T) {
	for name, c := range map[string]struct {
		limit int
		where string // the state, network and address, in SQL
	}{
		"without addresses": {5000, `'discovered', '', ''`},
		"with addresses":    {8000, `'enrolling', 'large', '10.99.' || (n / 250) || '.' || (n % 250)`},
	} {
		t.Run(name, func(t *testing.T) {
			ForEachEngine(t, func(t *testing.T, s *Fixture) {
				ExecSQL(t, s, numbersUpTo(c.limit-1)+`INSERT INTO boot_records (mac, state, network, address, origin, mode, arch, seq,
 server_uuid, pi_name, pi_digest, kernel_args, service_tag, seen_uuid, provenance, note)
SELECT 'filler' || n, `+c.where+`, 'b1', 'normal', 0, 1, '', '', '', '', '', '', '', '' FROM numbers`)
				defer ExecSQL(t, s, `DELETE FROM boot_records WHERE mac LIKE 'filler%'`) // they are not valid records
				seen := []api.Sighting{{MAC: MachineNo(1).MAC}, {MAC: MachineNo(2).MAC}}
				record := func(booter string) int {
					return len(Must[[]api.BootRecord](t)(s.At(StartTime, BooterCaller).ReportSightings(t.Context(), booter, seen)))
				}
				if n := record("b1"); n != 1 {
					t.Errorf("the booter with room for one NIC got %d records", n)
				}
				if n := record("b2"); n != 2 {
					t.Errorf("the other booter got %d records, want 2", n)
				}
			})
		})
	}
}

func TestBooterDisplacesOnlyItsOwnTraces(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		const limit = 5000
		save := func(booter string, n int, at time.Time) {
			MustSucceed(t, s.At(StartTime, BooterCaller).ReportTraces(t.Context(), booter, []api.BootTrace{{MAC: MachineNo(n).MAC, At: at}}))
		}
		oldest := func() []api.BootTrace {
			return Must[[]api.BootTrace](t)(s.Netboot.Traces(t.Context(), MachineNo(1).MAC))
		}
		ExecSQL(t, s, numbersUpTo(limit-1)+fmt.Sprintf(
			`INSERT INTO boot_traces (booter, mac, at, document) SELECT 'b1', 'filler' || n, %d - n, '{}' FROM numbers`, StartTime.UnixMicro()))
		save("b2", 1, StartTime.Add(-2*time.Hour))
		save("b1", 1, StartTime.Add(-time.Hour))
		if traces := oldest(); len(traces) != 2 {
			t.Errorf("at the limit: %+v", traces)
		}
		save("b1", 2, StartTime)
		if traces := oldest(); len(traces) != 1 || traces[0].Booter != "b2" {
			t.Errorf("over the limit: %+v", traces)
		}
	})
}
