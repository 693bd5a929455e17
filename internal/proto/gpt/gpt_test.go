package gpt

import (
	"bytes"
	"errors"
	"slices"
	"testing"
)

const diskSize = 1 << 20

var sample = []Partition{
	{Number: 1, Type: EFISystem, ID: GUID{1}, First: 40, Last: 49, Name: "boot"},
	{Number: 2, Type: LinuxData, ID: GUID{2}, First: 50, Last: 99, Name: "00112233-4455-6677-8899-aabbccddeeff"},
}

// sampleDisk returns a disk with the sample's partitions. The tests of packages storage and
// diskimage have fdisk check what Encode returns.
func sampleDisk(sectorSize int64) []byte {
	table, sectors := New(sectorSize, GUID{9}), uint64(diskSize/sectorSize)
	for _, p := range sample {
		table.Add(p)
	}
	header, entries, backup := table.Encode(sectors)
	disk := make([]byte, diskSize)
	copy(disk, slices.Concat(ProtectiveMBR(sectorSize, sectors), header, entries))
	copy(disk[diskSize-len(backup):], backup)
	return disk
}

func TestRead(t *testing.T) {
	for _, sectorSize := range []int64{512, 4096} {
		header, entries := sectorSize, 2*sectorSize
		for name, c := range map[string]struct {
			changed         int64 // the offset of a byte that is inverted
			header, entries bool
			want            []Partition
		}{
			"intact":           {0, true, true, sample},
			"damaged header":   {header + headerDiskID, false, true, sample},
			"huge header":      {header + headerSize + 3, false, true, sample},
			"damaged entries":  {entries + 3*minEntrySize - 1, true, false, sample},
			"too many entries": {header + headerEntryCount + 3, false, false, sample},
			"huge entries":     {header + headerEntrySize + 3, false, false, nil},
			"entries far away": {header + headerEntries + 7, false, false, nil},
		} {
			disk := sampleDisk(sectorSize)
			disk[c.changed] ^= 0xff
			table, err := Read(bytes.NewReader(disk))
			if err != nil {
				t.Fatal(err)
			}
			if table.SectorSize != sectorSize || table.HeaderIntact() != c.header || table.EntriesIntact() != c.entries {
				t.Errorf("%s, %d: sectors of %d bytes, header intact: %t, entries intact: %t",
					name, sectorSize, table.SectorSize, table.HeaderIntact(), table.EntriesIntact())
			}
			if got := table.Partitions(); !slices.Equal(got, c.want) {
				t.Errorf("%s, %d: got %v, want %v", name, sectorSize, got, c.want)
			}
		}
	}
	if _, err := Read(bytes.NewReader(make([]byte, diskSize))); !errors.Is(err, ErrNoTable) {
		t.Errorf("a blank disk: %v", err)
	}
}

func TestFullTable(t *testing.T) {
	table, added := New(512, GUID{}), 0
	for table.Add(sample[0]) {
		added++
	}
	if added != 128 {
		t.Errorf("added %d partitions, want 128", added)
	}
}

func FuzzRead(f *testing.F) {
	f.Add(sampleDisk(512)[:2048])
	f.Fuzz(func(t *testing.T, disk []byte) {
		table, err := Read(bytes.NewReader(disk))
		if err != nil {
			return
		}
		if n := len(table.Partitions()); n > maxEntries {
			t.Errorf("%d partitions", n)
		}
		if table.HeaderIntact() && table.EntriesIntact() {
			table.Encode(1 << 20)
		}
	})
}
