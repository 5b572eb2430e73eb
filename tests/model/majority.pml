/* A model of commits and recoveries on the logs, for Spin. README.md says what it covers and omits.
 *
 * A batch is a bit. Epoch e has the versions 2e-1 and 2e, and a history is a set of them. RV is the recovery version.
 *
 * Each round of the loop at the end takes one step of any service, and then checks the properties. No step has to happen, so a
 * service that is slow, restarted or lost is one that takes none. A director may be replaced after any step. Its assignments can
 * still arrive afterwards, and its proxy keeps running.
 *
 * These simplifications should hide no violation:
 * - Appointing, locking and choosing RV are one step. A locked log is frozen, like one that takes no step. For the same reason,
 *   the lock of a late or new log is part of its joining.
 * - An append is durable and acknowledged at once, and a batch commits as soon as it can.
 * - All batches of a recorded epoch are in flight from its start.
 * - The storage flushes as early as it may. Watchers get the same versions, so `flushed_survives` covers their events too.
 * - A notice goes straight to the storage. A log only passes it on or forgets it.
 */

#ifndef LOGS
#define LOGS 3          /* at most 5 */
#endif
#ifndef TAGS
#define TAGS 1          /* or 2; the second tag stays on the same three logs */
#endif
#ifndef MIN_COPIES
#define MIN_COPIES 2    /* Each epoch gives the first tag to any set of logs whose size is within these bounds. */
#endif
#ifndef MAX_COPIES
#define MAX_COPIES 3
#endif
#ifndef SWITCHES
#define SWITCHES 1      /* 1 if an epoch may wait for all logs although it could use the majority */
#endif
#ifndef EPOCHS
#define EPOCHS 3        /* at most 4 */
#endif
#ifndef BATCHES
#define BATCHES 2110    /* four digits, one for each epoch, each at most 2 */
#endif
#ifndef STORAGE
#define STORAGE 0       /* 1 adds a storage of the first tag */
#endif

/* The broken variants. The environment variable VARIANT selects one by its number, so that one verifier serves for all. */
#define lowest_end 1
#define highest_of_all_tags 2
#define one_lock 3
#define counts_wiped_log 4
#define one_confirmation 5
#define majority_of_all_logs 6
#define half_is_a_quorum 7
#define records_early 8
#define records_at_a_majority 9
#define records_before_all_join 10
#define keeps_void_tail 11
#define clears_before_catching_up 12
#define clears_late_log 13
#define drops_old_tags 14
#define joins_before_merging 15
#define merges_into_void_tail 16
#define joins_twice 17
#define copies_stale_log 18
#define pulls_stale_log 19
#define flushes_recovery_version 20
#define flushes_one_log 21
#define notifies_one_log 22
#define takes_any_notice 23
/* Not a fault: shows that the search gets as far as a commit of the last epoch beside a log that is still empty. */
#define reaches_the_end 24

hidden byte variant;
#define BROKEN(name) (variant == name)

#define NOBODY 255
#define BIT(n) (1 << (n))
#define HAS(set, n) (((set) >> (n)) & 1)
#define COUNT(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3) + HAS(set, 4))
#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define EACH(x, count) for (x : 0 .. (count) - 1)

typedef Log {
  byte lock;            /* the epoch that has locked it */
  byte joined;          /* its newest generation */
  byte last;            /* its end */
  byte tags;            /* the tags that it holds, including those of earlier layouts */
  byte data[2];         /* each tag's batches */

  /* What others know about the log. It is here so that sorting the logs moves it too. */
  byte seats;           /* two bits for each epoch: the tags that its plan gives this log */
  byte acks;            /* two bits for each epoch: how many batches its proxy has had acknowledged */
  byte is_survivor      /* The director of epoch `lock` chose RV with this log, which reaches it. */
}
Log logs[LOGS];

/* The coordinators: the latest appointment, and the epoch of the recorded layout. */
byte epoch = 1, layout = 1;
/* Each epoch: the layout that its director read, its RV, the batches that survive, and how many of its own are committed. */
byte previous[EPOCHS + 1], rv[EPOCHS + 1], history[EPOCHS + 1], committed[EPOCHS + 1];
byte is_majority[EPOCHS + 1], is_recorded[EPOCHS + 1];
bool is_planned;
/* The storage. */
byte storage_epoch = 1, storage_last, storage_known, storage_data;
/* The batches that clients know to be committed. */
byte acknowledged;

#define UPTO(version) (BIT(version) - 1)
#define BETWEEN(set, after, upto) ((set) & UPTO(upto) & ~UPTO(after))
#define IS_IN(version, set) ((version) == 0 || HAS(set, (version) - 1))
#define SIZE(e) (BATCHES / ((e) == 1 -> 1000 : ((e) == 2 -> 100 : ((e) == 3 -> 10 : 1))) % 10)
#define SHIFT(e) (2 * (e) - 2)
#define OWN(e, count) (UPTO(count) << SHIFT(e))
#define CHAIN(e) (history[e] | (is_recorded[e] -> OWN(e, SIZE(e)) : 0))
#define SEAT(e, i) ((logs[i].seats >> SHIFT(e)) & 3)
#define ACKS(e, i) ((logs[i].acks >> SHIFT(e)) & 3)
#define IS_OPEN(i) (logs[i].joined > 0 && logs[i].lock == logs[i].joined)
#define FLUSHED MIN(storage_known, storage_last)

/* Temporary values, which are not part of the state and last for one step. */
hidden byte each, other, tag, past, copies, count, counted, needed, covered, version, highest, chain;
hidden byte before, holds, kept, through, copied, source, sources[2], is_ok, is_late, is_prefix, is_void, has_changed, swapped;

/* The properties. Spin reports a violation by the name. */
hidden byte acknowledged_survives, reads_follow_real_time, log_has_the_history, any_quorum_recovers, log_can_catch_up;
hidden byte flushed_survives, storage_has_the_history, end_is_not_reached;
#define REQUIRE(name, condition) name = (condition); assert(name)

/* libs/system-config/src/model/log_quorums.rs */

#define QUORUM(copies, majority) (majority -> (copies) / 2 + 1 : (copies))

/* Sets `copies` to the number of a tag's logs in epoch e, and `count` to how many of them are in `counted`. */
inline count_logs(e) {
  copies = 0; count = 0;
  EACH(other, LOGS) {
    copies = copies + HAS(SEAT(e, other), tag);
    count = count + (HAS(SEAT(e, other), tag) & HAS(counted, other))
  }
}

/* Sets `covered` to the tags of which `counted` has a quorum. */
inline find_covered(e, majority) {
  covered = 0;
  EACH(tag, TAGS) { count_logs(e); covered = covered | ((count >= QUORUM(copies, majority)) << tag) }
}
#define EVERY_TAG UPTO(TAGS)

/* The proxy: services/commit-proxy/src/quorum.rs */

inline commit(e) {
  do
  :: counted = 0;
     EACH(each, LOGS) { counted = counted | ((ACKS(e, each) > committed[e]) << each) }
     find_covered(e, is_majority[e]);
     if
     :: BROKEN(majority_of_all_logs) -> is_ok = 2 * COUNT(counted) > LOGS
     :: BROKEN(half_is_a_quorum) && copies == 4 -> is_ok = count >= 2
     :: else -> is_ok = covered == EVERY_TAG
     fi;

     if
     :: is_ok -> committed[e]++; acknowledged = acknowledged | history[e] | OWN(e, committed[e])
     :: else -> break
     fi
  od
}

/* The director: services/director/src/recovery/ */

/* A new director locks some logs of the recorded layout. If they are enough, it chooses RV (locking/machine.rs). */
inline recover(locked) {
  is_ok = 1;
  EACH(each, LOGS) { is_ok = is_ok && (!HAS(locked, each) || SEAT(layout, each) != 0) }
  counted = locked;
  EACH(tag, TAGS) {
    count_logs(layout);
    is_ok = is_ok && count >= (BROKEN(one_lock) -> 1 : copies - QUORUM(copies, is_majority[layout]) + 1)
  }

  if
  :: is_ok ->
     /* With the majority, RV is the lowest of the tags' highest ends. Otherwise it is the lowest end. */
     version = (BROKEN(highest_of_all_tags) -> 0 : 255);
     EACH(tag, TAGS) {
       highest = 0;
       EACH(each, LOGS) {
         if
         :: HAS(locked, each) && HAS(SEAT(layout, each), tag) ->
            /* The director would pass over any other log, and so might wait for ever. */
            REQUIRE(any_quorum_recovers, BROKEN(counts_wiped_log) || (logs[each].joined >= layout && HAS(logs[each].tags, tag)));
            highest = MAX(highest, logs[each].last);
            version = (is_majority[layout] && !BROKEN(lowest_end) -> version : MIN(version, logs[each].last))
         :: else
         fi
       }
       version = (BROKEN(highest_of_all_tags) -> MAX(version, highest) : MIN(version, highest))
     }
     REQUIRE(any_quorum_recovers, version >= rv[layout]);

     epoch++;
     previous[epoch] = layout; rv[epoch] = version; history[epoch] = CHAIN(layout) & UPTO(version);
     EACH(each, LOGS) {
       if
       :: HAS(locked, each) -> logs[each].lock = epoch; logs[each].is_survivor = logs[each].last >= version
       :: else
       fi
     }
     is_planned = false; has_changed = 1
  :: else
  fi
}

/* The director gives the first tag to any logs, locked or not. An absent log has no seat, so there may be fewer than before. */
inline plan(chosen, wants_majority) {
  if
  :: COUNT(chosen) >= MIN_COPIES && COUNT(chosen) <= MAX_COPIES ->
     is_majority[epoch] = wants_majority && COUNT(chosen) >= 3;
     EACH(each, LOGS) {
       holds = (epoch == 1 -> (TAGS == 2 && each >= LOGS - 3) << 1 : SEAT(layout, each) & 2);
       logs[each].seats = logs[each].seats | ((holds | HAS(chosen, each)) << SHIFT(epoch));

       /* The search begins with a running cluster. */
       if
       :: epoch == 1 && SEAT(1, each) != 0 ->
          logs[each].lock = 1; logs[each].joined = 1; logs[each].tags = SEAT(1, each); is_recorded[1] = true
       :: else
       fi
     }
     is_planned = true; has_changed = 1
  :: else
  fi
}

/* The layout is recorded once all its logs have joined, and a quorum of every tag reaches RV (replaying.rs). */
inline record() {
  is_ok = 1; counted = 0;
  EACH(each, LOGS) {
    is_ok = is_ok && (SEAT(epoch, each) == 0 || logs[each].joined == epoch || BROKEN(records_before_all_join));
    counted = counted | ((logs[each].joined == epoch && logs[each].last == rv[epoch]) << each)
  }
  find_covered(epoch, (is_majority[epoch] || BROKEN(records_at_a_majority)));

  if
  :: is_ok && (covered == EVERY_TAG || BROKEN(records_early)) -> layout = epoch; is_recorded[epoch] = true; has_changed = 1
  :: else
  fi
}

/* The logs: services/log/src/machine/ */

/* Log i serves pages to epoch e if that epoch's director vouches for it, or if it is open in that epoch (catch_up.rs). */
#define IS_SURVIVOR(i, e) (logs[i].lock == e && logs[i].is_survivor)
#define IS_SOURCE(i, e) (IS_OPEN(i) && (logs[i].joined == e || (BROKEN(copies_stale_log) && logs[i].joined < e)))

/* Finds a source that reaches `version` for each of the `needed` tags, and sets `is_ok` if all have one. The search prefers the
 * oldest generation, which is the likeliest to be wrong. */
inline find_sources(e, only_survivors) {
  is_ok = 1;
  EACH(tag, TAGS) {
    source = NOBODY;
    EACH(other, LOGS) {
      if
      :: HAS(logs[other].tags, tag) && logs[other].last >= version &&
         ((IS_SURVIVOR(other, e) && HAS(SEAT(previous[e], other), tag)) ||
          (!only_survivors && IS_SOURCE(other, e) && HAS(SEAT(logs[other].joined, other), tag))) &&
         (source == NOBODY || logs[other].joined < logs[source].joined) -> source = other
      :: else
      fi
    }
    sources[tag] = source;
    is_ok = is_ok && (!HAS(needed, tag) || source != NOBODY)
  }
}

/* Log i keeps only the tags `kept`, and only up to the version `through`. The entries of other tags may stay as garbage. */
inline truncate(i) {
  logs[i].tags = logs[i].tags & kept;
  logs[i].last = MIN(logs[i].last, through);
  EACH(tag, TAGS) { logs[i].data[tag] = logs[i].data[tag] & UPTO(logs[i].last) }
}

/* Log i joins epoch e. The cases are those of Succession::replay in services/director/src/epoch/log_plan.rs, and their effects
 * those of take_up.rs. */
inline join(i, e) {
  /* `holds` is what the director knows the log to have. A late log of a layout that waited for all logs must reach RV. */
  before = SEAT(previous[e], i);
  is_late = !is_majority[previous[e]] && logs[i].last < rv[e];
  holds = (is_late -> 0 : before & logs[i].tags);
  needed = (SEAT(e, i) | before) & ~holds;

  /* Each case decides what the log keeps, and up to which version it copies the `needed` tags before it joins. */
  through = rv[e];
  if
  :: is_majority[e] && (before == 0 || (is_late && BROKEN(clears_late_log))) ->
     /* A log outside the previous layout starts empty, and catches up. */
     kept = SEAT(e, i); needed = 0;
     through = (BROKEN(keeps_void_tail) -> through : 0);
     copied = MIN(logs[i].last, through)

  :: else ->
     if
     :: is_majority[previous[e]] && !IS_SURVIVOR(i, e) && holds != 0 ->
        /* A log that may be behind keeps its data, copies any gained tag up to its own end, and catches up. */
        kept = holds;
        needed = (BROKEN(joins_before_merging) -> 0 : needed);
        through = (BROKEN(clears_before_catching_up) -> 0 : through);
        copied = MIN(logs[i].last, through)

     :: else ->
        /* Any other log copies up to RV. If it ends below that, its own entries may be void, unless it is of the sources'
         * generation (copy.rs). */
        kept = (logs[i].last < rv[e] -> needed : EVERY_TAG);
        is_prefix = logs[i].joined >= previous[e] && (needed & ~SEAT(logs[i].joined, i)) == 0;
        through = (logs[i].last >= rv[e] || is_prefix || BROKEN(merges_into_void_tail) -> through : 0);
        copied = rv[e]
     fi
  fi;

  version = rv[e];
  find_sources(e, true);
  if
  :: is_ok ->
     kept = (BROKEN(drops_old_tags) -> SEAT(e, i) : kept);
     truncate(i);

     /* A copy adds to the log's entries, and removes none (merge.rs). A log that ends below it copies only the rest. */
     through = (logs[i].last < copied -> logs[i].last : 0);
     EACH(tag, TAGS) {
       if
       :: HAS(needed, tag) -> logs[i].data[tag] = logs[i].data[tag] | BETWEEN(logs[sources[tag]].data[tag], through, copied)
       :: else
       fi
     }

     logs[i].is_survivor = IS_SURVIVOR(i, e);
     logs[i].tags = logs[i].tags | needed | SEAT(e, i); logs[i].last = copied; logs[i].lock = e; logs[i].joined = e;
     has_changed = 1
  :: else
  fi
}

/* Sets `version` to the first one above `after` in `chain`, or to 0. */
inline find_next(after) {
  version = 0;
  for (other : 1 .. 2 * EPOCHS) { version = (version == 0 && other > after && IS_IN(other, chain) -> other : version) }
}

/* An open log gets its next batch. Above RV, a push and a page have the same effect. */
inline append(i) {
  past = logs[i].joined;
  chain = CHAIN(past);
  EACH(each, LOGS) { chain = chain | (BROKEN(copies_stale_log) && IS_SOURCE(each, past) -> logs[each].data[0] & UPTO(rv[past]) : 0) }
  find_next(logs[i].last);

  if
  :: version > rv[past] ->
     EACH(tag, TAGS) { logs[i].data[tag] = logs[i].data[tag] | (HAS(SEAT(past, i), tag) << (version - 1)) }
     logs[i].last = version;
     logs[i].acks = (logs[i].acks & ~(3 << SHIFT(past))) | ((version - SHIFT(past)) << SHIFT(past));
     commit(past);
     has_changed = 1

  :: version > 0 && version <= rv[past] ->
     /* Up to RV, a page must also cover the tags that only the previous layout gives the log. */
     needed = logs[i].tags;
     find_sources(past, false);
     if
     :: is_ok ->
        EACH(tag, TAGS) {
          if
          :: HAS(needed, tag) -> logs[i].data[tag] = logs[i].data[tag] | BETWEEN(logs[sources[tag]].data[tag], logs[i].last, version)
          :: else
          fi
        }
        logs[i].last = version; has_changed = 1
     :: else
     fi

  :: else
  fi
}

/* The storage: services/storage/src/shard/stream.rs. A stalled director may assign it to any generation, so the model does not wait
 * for the logs to join. */

inline assign_storage(e) {
  REQUIRE(flushed_survives, storage_known <= rv[e]);
  storage_last = FLUSHED; storage_data = storage_data & UPTO(storage_last); storage_epoch = e;
  has_changed = 1
}

/* The storage pulls from log i. With i == LOGS, it gets a batch that a log has not synced yet, and may lose. */
inline pull(i) {
  version = 0;
  if
  :: i < LOGS && HAS(SEAT(storage_epoch, i) & logs[i].tags, 0) &&
     (logs[i].joined == storage_epoch || (BROKEN(pulls_stale_log) && logs[i].joined < storage_epoch)) ->
     version = (logs[i].joined == storage_epoch -> logs[i].last : MIN(logs[i].last, rv[storage_epoch]));
     chain = logs[i].data[0]
  :: i == LOGS && is_majority[storage_epoch] && storage_last >= rv[storage_epoch] ->
     chain = CHAIN(storage_epoch);
     find_next(storage_last)
  :: else
  fi;

  if
  :: version > 0 ->
     storage_data = storage_data | BETWEEN(chain, storage_last, version);
     storage_last = MAX(storage_last, version);
     REQUIRE(storage_has_the_history, storage_data == (CHAIN(storage_epoch) & UPTO(storage_last)));
     REQUIRE(storage_has_the_history, IS_IN(storage_last, storage_data));

     /* Until a layout is recorded, its logs know only what the previous one has committed. */
     past = (is_recorded[storage_epoch] -> storage_epoch : previous[storage_epoch]);
     version = (committed[past] > 0 -> SHIFT(past) + committed[past] : rv[past]);
     version = (BROKEN(flushes_recovery_version) -> MAX(version, rv[storage_epoch]) : version);
     version = (BROKEN(flushes_one_log) -> storage_last : version);
     storage_known = MAX(storage_known, MIN(version, storage_last));
     has_changed = 1
  :: else
  fi
}

/* The proxy of epoch e reports its newest commit, however long ago it was replaced (services/log/src/machine/pushes.rs). A log
 * takes only its own epoch's notices, but keeps what it has learned when it joins a later one. */
inline notify(e) {
  count = committed[e];
  EACH(each, LOGS) { count = (BROKEN(notifies_one_log) -> MAX(count, ACKS(e, each)) : count) }

  if
  :: count > 0 && (e <= storage_epoch || BROKEN(takes_any_notice)) ->
     storage_known = MAX(storage_known, MIN(SHIFT(e) + count, storage_last));
     has_changed = 1
  :: else
  fi
}

/* The properties of every state. The numbers are those of the invariants in ARCHITECTURE.md. */
inline check() {
  /* 5 and 7 */
  chain = CHAIN(layout);
  REQUIRE(acknowledged_survives, (acknowledged & ~chain) == 0);
  REQUIRE(flushed_survives, IS_IN(FLUSHED, chain) && ((storage_data ^ chain) & UPTO(FLUSHED)) == 0);

  /* 8: once a later epoch has committed, the logs cannot confirm an earlier one. */
  for (past : 1 .. layout - 1) {
    if
    :: is_recorded[past] && acknowledged > UPTO(2 * past) ->
       counted = 0;
       EACH(each, LOGS) { counted = counted | ((IS_OPEN(each) && logs[each].joined == past) << each) }
       find_covered(past, is_majority[past]);
       is_ok = (is_majority[past] -> covered != 0 : covered == EVERY_TAG);
       REQUIRE(reads_follow_real_time, !(BROKEN(one_confirmation) -> counted != 0 : is_ok))
    :: else
    fi
  }

  EACH(each, LOGS) {
    past = logs[each].joined;
    if
    :: past > 0 ->
       /* 17, for the tags of the log's generation and those of the recorded layout. */
       chain = CHAIN(past);
       needed = (SEAT(past, each) | (past >= layout -> SEAT(layout, each) : 0)) & logs[each].tags;
       REQUIRE(log_has_the_history, IS_IN(logs[each].last, chain));
       EACH(tag, TAGS) {
         REQUIRE(log_has_the_history, !HAS(needed, tag) || logs[each].data[tag] == (chain & UPTO(logs[each].last)))
       }

       /* The newest epoch has a source for everything that its logs lack. */
       if
       :: past == epoch && logs[each].last < rv[epoch] ->
          version = rv[epoch];
          find_sources(epoch, false);
          REQUIRE(log_can_catch_up, is_ok);
          REQUIRE(end_is_not_reached, !(BROKEN(reaches_the_end) && committed[EPOCHS] > 0 && logs[each].last == 0))
       :: else
       fi
    :: else
    fi
  }
}

/* Merges states that have the same future. */
#define POSITION(i) (((logs[i].lock * 8 + logs[i].joined) * 16 + logs[i].last) * 256 + logs[i].acks)
#define KEY(i) (logs[i].seats << 21 | POSITION(i) << 3 | logs[i].tags << 1 | logs[i].is_survivor)
#define SWAP(field) swapped = logs[each].field; logs[each].field = logs[each + 1].field; logs[each + 1].field = swapped
inline reduce() {
  for (past : 1 .. epoch) {
    /* Forget the acknowledgements that are used, or can no longer complete a quorum. A variant may count otherwise. */
    is_ok = is_recorded[past] && committed[past] < SIZE(past);
    if
    :: is_ok && past < epoch && variant == 0 ->
       counted = 0;
       EACH(each, LOGS) { counted = counted | ((ACKS(past, each) > committed[past] || logs[each].lock <= past) << each) }
       find_covered(past, is_majority[past]);
       is_ok = covered == EVERY_TAG
    :: else
    fi;

    EACH(each, LOGS) {
      logs[each].acks = logs[each].acks & ~(is_ok && ACKS(past, each) > committed[past] -> 0 : 3 << SHIFT(past));

      /* Forget a seat that was never recorded, and that the log can no longer take. */
      is_void = !is_recorded[past] && logs[each].lock > past && logs[each].joined != past;
      logs[each].seats = logs[each].seats & ~(is_void -> 3 << SHIFT(past) : 0)
    }
  }

  /* The logs are interchangeable, so sort them. */
  do
  :: is_ok = 1;
     EACH(each, LOGS - 1) {
       if
       :: KEY(each) > KEY(each + 1) ->
          SWAP(lock); SWAP(joined); SWAP(last); SWAP(tags); SWAP(data[0]); SWAP(data[1]); SWAP(seats); SWAP(acks); SWAP(is_survivor);
          is_ok = 0
       :: else
       fi
     }
     if :: is_ok -> break :: else fi
  od
}

#define MAY_JOIN(i, e) (e <= epoch && SEAT(e, i) != 0 && logs[i].lock <= e && (logs[i].joined < e || BROKEN(joins_twice)))

init {
  byte i, e, subset;
  bool wants_majority;

  c_code { variant = getenv("VARIANT") ? atoi(getenv("VARIANT")) : 0; };

  /* A choice that turns out to be impossible changes nothing. Blocking instead would store its state. */
  do
  :: atomic {
       if
       :: !is_planned ->
          select (subset : 1 .. BIT(LOGS) - 1);
          if :: wants_majority = true :: SWITCHES -> skip fi;
          has_changed = 0; d_step { plan(subset, wants_majority); skip }

       :: is_planned && epoch < EPOCHS ->
          select (subset : 1 .. BIT(LOGS) - 1);
          has_changed = 0; d_step { recover(subset); skip }

       :: is_planned && layout < epoch -> has_changed = 0; d_step { record(); skip }

       :: is_planned ->
          select (i : 0 .. LOGS - 1);
          if
          :: if
             :: MAY_JOIN(i, 2) -> e = 2
             :: MAY_JOIN(i, 3) -> e = 3
             :: MAY_JOIN(i, 4) -> e = 4
             fi;
             has_changed = 0; d_step { join(i, e); skip }
          :: IS_OPEN(i) && (CHAIN(logs[i].joined) >> logs[i].last) != 0 -> has_changed = 0; d_step { append(i); skip }

          /* A log drops the tags of earlier layouts once it learns that its own is recorded. */
          :: IS_OPEN(i) && is_recorded[logs[i].joined] && logs[i].tags != SEAT(logs[i].joined, i) ->
             d_step { kept = SEAT(logs[i].joined, i); through = logs[i].last; truncate(i); has_changed = 1 }

          /* The director takes a new directory for the one that its layout names. */
          :: BROKEN(counts_wiped_log) && i == 0 && epoch == 1 ->
             d_step { kept = EVERY_TAG; through = 0; truncate(i); logs[i].joined = 0; has_changed = 1 }
          :: else -> has_changed = 0
          fi

#if STORAGE
       :: is_planned && storage_epoch < epoch ->
          select (e : storage_epoch + 1 .. epoch);
          has_changed = 0; d_step { assign_storage(e) }

       :: is_planned ->
          select (i : 0 .. LOGS);
          has_changed = 0; d_step { pull(i); skip }

       :: is_planned ->
          select (e : 1 .. epoch);
          has_changed = 0; d_step { notify(e); skip }
#endif
       fi;

       d_step {
         i = 0; e = 0; subset = 0; wants_majority = false;
         if :: has_changed -> check(); reduce() :: else fi;
         skip
       }
     }
  od
}
