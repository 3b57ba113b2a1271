//! Holders: an index over the attributes of all machines, which finds the data centers that hold a policy in
//! microseconds.
//!
//! For each label and value, the index has the set of machines with it, with one bit for each group of equal machines.
//! A policy is a formula over these sets: `and` intersects them, `or` joins them, and a negated condition is every
//! machine that has the label with another value.
//! Invariant: a machine is in the result exactly if [`Policy::is_satisfied_by`] is true for its attributes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cinnabar_abe::{Part, Policy};
use cinnabar_authority_api::DataCenterId;
use cinnabar_authority_api::schema::{MEMBER, REGION};

/// The data centers of each region, according to the issued attributes of their machines.
pub type Regions = BTreeMap<String, BTreeSet<DataCenterId>>;

/// Labels and values of a machine's keys, sorted by label.
pub type AttributePairs = Arc<Vec<(String, String)>>;

/// A policy's formula, extracted once.
#[derive(Debug, Clone)]
pub struct Circuit {
    conditions: Vec<Condition>,
    /// The gates, inner ones first; the last is the whole policy. `true` is an AND, `false` an OR.
    operators: Vec<(bool, [Part; 2])>,
}

#[derive(Debug, Clone)]
struct Condition {
    label: String,
    value: String,
    is_negated: bool,
}

impl From<&Policy> for Circuit {
    fn from(policy: &Policy) -> Self {
        let mut conditions = Vec::with_capacity(policy.conditions());
        // The conditions are not changed: this function is only used to read them in order.
        let same = policy.try_map_conditions(|n, label, value| {
            let (label, value) = (label.to_owned(), value.to_owned());
            conditions.push(Condition { label: label.clone(), value: value.clone(), is_negated: policy.is_negated(n) });
            Ok::<_, cinnabar_abe::Error>((label, value))
        });
        debug_assert!(same.is_ok(), "a policy consists of words");
        Self { conditions, operators: (0..).map_while(|n| policy.sides(n)).collect() }
    }
}

/// A set of numbers below a bound, one bit each.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Bits(Vec<u64>);

impl Bits {
    fn none(bound: usize) -> Self {
        Self(vec![0; bound.div_ceil(64)])
    }

    fn insert(&mut self, n: usize) {
        self.0[n / 64] |= 1 << (n % 64);
    }

    fn join(&self, other: &Self, keep: impl Fn(u64, u64) -> u64) -> Self {
        Self(self.0.iter().zip(&other.0).map(|(ours, theirs)| keep(*ours, *theirs)).collect())
    }

    /// The numbers that are not in `other`.
    pub fn without(&self, other: &Self) -> Self {
        self.join(other, |ours, theirs| ours & !theirs)
    }

    /// Number of elements.
    pub fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Is the set empty?
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    /// Is this number in the set?
    pub fn contains(&self, n: usize) -> bool {
        self.0.get(n / 64).is_some_and(|word| (word >> (n % 64)) & 1 == 1)
    }

    /// The numbers in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().enumerate().flat_map(|(at, word)| {
            let mut left = *word;
            std::iter::from_fn(move || {
                let bit = left.trailing_zeros() as usize;
                left &= left.checked_sub(1)?;
                Some(at * 64 + bit)
            })
        })
    }
}

/// An index over sets of attributes, which are numbered in the order of insertion.
#[derive(Debug, Default)]
pub struct AttributeIndex {
    len: usize,
    labels: HashMap<String, LabelSets>,
}

/// The sets that have a certain label.
#[derive(Debug)]
struct LabelSets {
    any: Bits,
    values: HashMap<String, Bits>,
}

fn entry<'a, T>(map: &'a mut HashMap<String, T>, key: &str, fresh: impl FnOnce() -> T) -> &'a mut T {
    // A key is copied only when it is new.
    if !map.contains_key(key) {
        map.insert(key.to_owned(), fresh());
    }
    map.get_mut(key).expect("it was put there")
}

impl AttributeIndex {
    /// Builds the index over these sets.
    pub fn new<'a>(sets: impl ExactSizeIterator<Item = &'a AttributePairs>) -> Self {
        let (len, mut labels) = (sets.len(), HashMap::new());
        for (n, words) in sets.enumerate() {
            for (label, value) in words.iter() {
                let having = entry(&mut labels, label, || LabelSets { any: Bits::none(len), values: HashMap::new() });
                having.any.insert(n);
                entry(&mut having.values, value, || Bits::none(len)).insert(n);
            }
        }
        Self { len, labels }
    }

    /// The sets that satisfy a policy.
    pub fn satisfying(&self, circuit: &Circuit) -> Bits {
        let conditions: Vec<Bits> = circuit.conditions.iter().map(|condition| self.meeting(condition)).collect();
        let mut operators: Vec<Bits> = Vec::with_capacity(circuit.operators.len());
        for (both, [left, right]) in &circuit.operators {
            let of = |part: &Part| match *part {
                Part::Condition(n) => &conditions[n],
                Part::Operator(n) => &operators[n],
            };
            let joined = of(left).join(of(right), |a, b| if *both { a & b } else { a | b });
            operators.push(joined);
        }
        operators.pop().or(conditions.into_iter().next()).unwrap_or_else(|| Bits::none(self.len))
    }

    fn meeting(&self, condition: &Condition) -> Bits {
        let Some(having) = self.labels.get(&condition.label) else { return Bits::none(self.len) };
        match (having.values.get(&condition.value), condition.is_negated) {
            (Some(has), false) => has.clone(),
            (Some(has), true) => having.any.without(has),
            (None, false) => Bits::none(self.len),
            (None, true) => having.any.clone(),
        }
    }
}

/// An index over the machines of data centers.
#[derive(Debug, Default)]
pub struct HolderIndex {
    sets: AttributeIndex,
    /// The sets of machines that hold no key, whatever their attributes are.
    barred: Bits,
    /// The data center of each set.
    places: Vec<usize>,
    /// The data centers in ascending order.
    centers: Vec<DataCenterId>,
}

impl HolderIndex {
    /// Builds the index over machines, each with its data center and attributes.
    pub fn new<'a>(machines: impl IntoIterator<Item = (&'a DataCenterId, &'a AttributePairs)>) -> Self {
        Self::barring(machines.into_iter().map(|(center, words)| (center, words, false)))
    }

    /// As [`HolderIndex::new`]; machines that are marked with `true` hold no key.
    pub fn barring<'a>(machines: impl IntoIterator<Item = (&'a DataCenterId, &'a AttributePairs, bool)>) -> Self {
        // Equal sets are shared, so their addresses identify them.
        let (mut seen, mut groups) = (HashSet::new(), Vec::new());
        for (center, words, is_barred) in machines {
            if seen.insert((center, Arc::as_ptr(words), is_barred)) {
                groups.push((center, words, is_barred));
            }
        }
        let mut barred = Bits::none(groups.len());
        (0..groups.len()).filter(|n| groups[*n].2).for_each(|n| barred.insert(n));
        let centers: BTreeSet<&DataCenterId> = groups.iter().map(|(center, ..)| *center).collect();
        let numbers: HashMap<&DataCenterId, usize> = centers.iter().enumerate().map(|(n, id)| (*id, n)).collect();
        Self {
            sets: AttributeIndex::new(groups.iter().map(|(_, words, _)| *words)),
            barred,
            places: groups.iter().map(|(center, ..)| numbers[center]).collect(),
            centers: centers.into_iter().cloned().collect(),
        }
    }

    /// All data centers in ascending order.
    pub fn centers(&self) -> &[DataCenterId] {
        &self.centers
    }

    /// The data centers with a machine that satisfies a policy, as positions in [`HolderIndex::centers`].
    pub fn holders(&self, circuit: &Circuit) -> Bits {
        self.places_of(&self.sets.satisfying(circuit).without(&self.barred))
    }

    /// The names of data centers.
    pub fn names<'a>(&'a self, centers: &'a Bits) -> impl Iterator<Item = &'a DataCenterId> {
        centers.iter().map(|n| &self.centers[n])
    }

    /// The data centers of each region.
    pub fn regions(&self) -> Regions {
        let member = |(label, having): (&String, &LabelSets)| {
            let region = label.strip_prefix(REGION)?.strip_prefix('_')?.to_owned();
            let centers = self.places_of(having.values.get(MEMBER)?);
            Some((region, self.names(&centers).cloned().collect()))
        };
        self.sets.labels.iter().filter_map(member).collect::<BTreeMap<_, _>>()
    }

    fn places_of(&self, sets: &Bits) -> Bits {
        let mut centers = Bits::none(self.centers.len());
        sets.iter().for_each(|set| centers.insert(self.places[set]));
        centers
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_abe::Attributes;
    use proptest::prelude::*;

    use super::*;

    fn words(pairs: &[(&str, &str)]) -> AttributePairs {
        Arc::new(pairs.iter().map(|(label, value)| ((*label).to_owned(), (*value).to_owned())).collect())
    }

    fn dc(name: &str) -> DataCenterId {
        name.parse().unwrap()
    }

    #[test]
    fn bits_are_a_set_of_numbers() {
        let mut bits = Bits::none(130);
        [0, 63, 64, 129].into_iter().for_each(|n| bits.insert(n));
        assert_eq!(bits.iter().collect::<Vec<_>>(), [0, 63, 64, 129]);
        assert_eq!((bits.len(), bits.contains(64), bits.contains(65), bits.contains(500)), (4, true, false, false));
        assert!(bits.without(&bits).is_empty() && !bits.is_empty());
    }

    #[test]
    fn data_centers_hold_by_any_of_their_machines() {
        let (high, low) =
            (words(&[("region_EU", "1"), ("tier", "high")]), words(&[("region_EU", "1"), ("tier", "low")]));
        let far = words(&[("region_EU", "0"), ("tier", "low")]);
        let [fra, ams, iad] = ["fra", "ams", "iad"].map(dc);
        let index = HolderIndex::new([(&fra, &low), (&fra, &high), (&fra, &high), (&ams, &low), (&iad, &far)]);
        let holders = |text: &str| {
            let bits = index.holders(&Circuit::from(&Policy::parse(text).unwrap()));
            index.names(&bits).map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(holders("region_EU: 1"), ["ams", "fra"]);
        assert_eq!(holders("region_EU: 1 and tier: high"), ["fra"]);
        assert_eq!(holders("not region_EU: 1"), ["iad"]);
        assert!(holders("colour: red").is_empty() && holders("not colour: red").is_empty());
        assert_eq!(index.regions(), Regions::from([("EU".to_owned(), [ams.clone(), fra.clone()].into())]));
        assert!(HolderIndex::new([]).holders(&Circuit::from(&Policy::parse("a: b").unwrap())).is_empty());
    }

    fn texts() -> impl Strategy<Value = String> {
        let leaf = (0..4_usize, 0..3_usize, any::<bool>());
        let leaf = leaf.prop_map(|(l, v, not)| format!("{}l{l}: v{v}", if not { "not " } else { "" }));
        leaf.prop_recursive(3, 8, 2, |inner| {
            (inner.clone(), inner, any::<bool>(), any::<bool>()).prop_map(|(a, b, and, not)| {
                format!("{}(({a}) {} ({b}))", if not { "not " } else { "" }, if and { "and" } else { "or" })
            })
        })
    }

    proptest! {
        #[test]
        fn a_set_is_found_exactly_when_it_satisfies(
            text in texts(),
            sets in proptest::collection::vec(proptest::collection::btree_map(0..4_usize, 0..3_usize, 0..5), 0..90),
        ) {
            let pairs = |set: &BTreeMap<usize, usize>| set.iter().map(|(l, v)| (format!("l{l}"), format!("v{v}"))).collect();
            let sets: Vec<AttributePairs> = sets.iter().map(|set| Arc::new(pairs(set))).collect();
            let policy = Policy::parse(&text).unwrap();
            let found = AttributeIndex::new(sets.iter()).satisfying(&Circuit::from(&policy));
            for (n, set) in sets.iter().enumerate() {
                let attributes = Attributes::new(set.iter().map(|(label, value)| (label, value))).unwrap();
                prop_assert_eq!(found.contains(n), policy.is_satisfied_by(&attributes), "{} of {:?}", text, set);
            }
        }
    }
}
