# Definitions for osd.sh. The input is its snapshot of the cluster: {status, map, tree, rules}.

def osd_on($disk): .map.osds[] | select(.uuid == $disk);

def weight_of($id): [.tree.nodes[] | select(.id == $id).crush_weight][0] // 0;

# hosts lists the host buckets, with their rack ("" if none) and whether they take data.
def hosts:
  .tree.nodes as $all
  | [$all[] | select(.type == "osd" and .crush_weight > 0 and .reweight > 0).id] as $taking
  | [$all[] | select(.type == "host") | .id as $id | {
      name,
      rack: ([$all[] | select(.type == "rack" and any(.children[]; . == $id)).name][0] // ""),
      takes_data: (.children - $taking != .children),
      is_empty: (.children == [])
    }];

def host_with($suffix): hosts[] | select(.name | endswith($suffix));

def count_racks: map(select(.takes_data and .rack != "").rack) | unique | length;

# pools lists the pools, with the type of bucket across which each spreads its copies.
def pools:
  .rules as $rules
  | [.map.pools[] | .crush_rule as $id | ($rules[] | select(.rule_id == $id)) as $rule | {
      name: .pool_name,
      size,
      rule: $rule.rule_name,
      domain: [$rule.steps[].type // empty][0]
    }];

# refusal says why a host may not go into $rack. It says nothing if it may.
def refusal($suffix; $rack):
  (hosts | count_racks) as $before
  | (hosts | map(if .name | endswith($suffix) then .rack = $rack else . end) | count_racks) as $after
  | first(pools[] | select(.domain == "rack")
    | if $rack == "" then "pool \(.name) keeps its copies in different racks, and this node has no rack label"
      elif $after < .size and $after < $before then "pool \(.name) needs \(.size) racks, and this node's rack label would leave \($after)"
      else empty end);

# pools_for_racks names the pools with Ceph's default rule that can now be spread over racks.
def pools_for_racks:
  (hosts | map(select(.takes_data))) as $hosts
  | select(all($hosts[]; .rack != ""))
  | pools[] | select(.rule == "replicated_rule" and .size <= ($hosts | count_racks)).name;

# stall says why data cannot move until someone acts. It says nothing if it can.
def stall:
  hosts as $hosts
  | {host: ($hosts | map(select(.takes_data)) | length), rack: ($hosts | count_racks)} as $left
  | first(
      (select(.status.mgrmap.available | not) | "no Ceph manager is active"),
      (pools[] | ($left[.domain // ""] // .size) as $n | select($n < .size)
        | "pool \(.name) needs \(.size) \(.domain)s, and only \($n) can take data; add a disk in another \(.domain)"),
      (.status.health.checks | keys[] | select(IN("OSD_FULL", "OSD_BACKFILLFULL", "PG_BACKFILL_FULL", "PG_RECOVERY_FULL"))
        | "the other disks are too full (\(.)); add a disk or delete data"),
      (.map.flags_set[] | select(IN("nobackfill", "norebalance", "norecover")) | "the flag \(.) is set; run: ceph osd unset \(.)"));

# has_all_copies tests the state of a placement group. Scrubbing and trimming do no harm.
def has_all_copies: split("+") | any(. == "active") and any(. == "clean") and all(IN("stale", "inconsistent", "degraded", "undersized") | not);
def is_clean: has_all_copies and (contains("remapped") | not);

def count_unclean: [.status.pgmap.pgs_by_state[]? | select(.state_name | is_clean | not).count] | add // 0;

def progress:
  . as $cluster
  | .status.pgmap as $pgs
  | [.map.osds[] | .osd as $id | select(.up == 0 and .in == 1 and ($cluster | weight_of($id)) > 0) | "osd.\($id)"] as $down
  | "\($pgs.num_pgs - count_unclean)/\($pgs.num_pgs) placement groups are clean, \(($pgs.misplaced_objects // 0) + ($pgs.degraded_objects // 0)) object copies to move"
    + if $down == [] then "" else "; down: \($down | join(", "))" end;

# pool_without_spare names a pool that stops serving when it loses one copy. That explains why Ceph
# keeps an OSD running although all data is clean.
def pool_without_spare:
  select(count_unclean == 0)
  | first(.map.pools[] | select(.min_size >= .size))
  | if .size == 1 then "pool \(.pool_name) has only one copy; run: ceph osd pool set \(.pool_name) size 3"
    else "pool \(.pool_name) needs all its \(.size) copies; raise its size, or lower its min_size" end;
