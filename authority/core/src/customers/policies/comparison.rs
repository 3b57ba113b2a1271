//! Comparison of customers' policies: could any machine, also one that does not exist yet, satisfy only one of two?
//!
//! Flow: a backtracking search gives each label one of the values that the policies name, or another one. It leaves a
//! branch as soon as the labels so far decide.
//! Invariant: labels are independent of each other, since a country can leave its region. If the search needs too many
//! steps, the policy counts as wider.

use cinnabar_abe::{Part, Policy};
use cinnabar_authority_api::schema::CLUSTER;

use crate::limits::COMPARISON_STEPS_MAX;

/// Each label with the values that the policies name.
type Labels = Vec<(String, Vec<String>)>;

/// Comparisons that share one budget of steps.
pub struct Comparison {
    steps_left: usize,
}

impl Default for Comparison {
    fn default() -> Self {
        Self { steps_left: COMPARISON_STEPS_MAX }
    }
}

impl Comparison {
    /// Takes steps from the budget; false if it is used up.
    pub fn spend(&mut self, steps: usize) -> bool {
        self.steps_left = self.steps_left.saturating_sub(steps);
        self.steps_left > 0
    }

    /// Could a machine satisfy `one` but not `other`? Both are customers' own policies, without a restriction.
    pub fn is_wider(&mut self, one: &Policy, other: &Policy) -> bool {
        if one.id(&[]) == other.id(&[]) {
            return false;
        }
        // All machines have the same value of this label, so it is assigned from the start.
        let mut labels = vec![(CLUSTER.to_owned(), Vec::new())];
        match (Circuit::of(one, &mut labels), Circuit::of(other, &mut labels)) {
            (Some(one), Some(other)) => self.search(&one, &other, &labels, &mut vec![0]),
            _ => true,
        }
    }

    /// `assigned` has the positions of the values of the first labels; one past the end stands for any other value.
    fn search(&mut self, one: &Circuit, other: &Circuit, labels: &Labels, assigned: &mut Vec<usize>) -> bool {
        match (one.truth(assigned), other.truth(assigned)) {
            (Some(false), _) | (_, Some(true)) => return false,
            (Some(true), Some(false)) => return true,
            _ => {}
        }
        let Some((_, values)) = labels.get(assigned.len()) else { return true };
        (0..=values.len()).any(|value| {
            assigned.push(value);
            let is_found = !self.spend(1) || self.search(one, other, labels, assigned);
            assigned.pop();
            is_found
        })
    }
}

/// A policy over numbered labels and values.
struct Circuit {
    /// Label, value, and whether the condition is negated.
    conditions: Vec<(usize, usize, bool)>,
    /// As [`Policy::sides`]; inner operators come first.
    operators: Vec<(bool, [Part; 2])>,
}

impl Circuit {
    fn of(policy: &Policy, labels: &mut Labels) -> Option<Self> {
        let mut conditions = Vec::new();
        let numbered = policy.try_map_conditions(|n, label, value| {
            let at = labels.iter().position(|(known, _)| known == label).unwrap_or(labels.len());
            if at == labels.len() {
                labels.push((label.to_owned(), Vec::new()));
            }
            let values = &mut labels[at].1;
            let position = values.iter().position(|known| known == value).unwrap_or(values.len());
            if position == values.len() {
                values.push(value.to_owned());
            }
            conditions.push((at, position, policy.is_negated(n)));
            Ok::<_, cinnabar_abe::Error>((label.to_owned(), value.to_owned()))
        });
        numbered.ok()?;
        Some(Self { conditions, operators: (0..policy.conditions()).map_while(|n| policy.sides(n)).collect() })
    }

    /// None if it depends on a label that is not assigned.
    fn truth(&self, assigned: &[usize]) -> Option<bool> {
        let condition = |n: usize| {
            let (label, value, is_negated) = *self.conditions.get(n)?;
            Some((*assigned.get(label)? == value) != is_negated)
        };
        let mut results: Vec<Option<bool>> = Vec::with_capacity(self.operators.len());
        for &(needs_both, sides) in &self.operators {
            let sides = sides.map(|side| match side {
                Part::Condition(n) => condition(n),
                Part::Operator(n) => results.get(n).copied().flatten(),
            });
            // One false side decides `and`, and one true side decides `or`.
            let deciding = Some(!needs_both);
            results.push(if sides.contains(&deciding) { deciding } else { sides[0].and(sides[1]) });
        }
        results.last().copied().unwrap_or_else(|| condition(0))
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_abe::Attributes;

    use super::*;

    fn is_wider(one: &str, other: &str) -> bool {
        let [one, other] = [one, other].map(|text| Policy::parse(text).unwrap());
        Comparison::default().is_wider(&one, &other)
    }

    #[test]
    fn a_policy_is_wider_when_it_lets_in_one_machine_that_the_other_leaves_out() {
        let many = (0..20).map(|n| format!("region_R{n}: 1")).collect::<Vec<_>>().join(" or ");
        for (one, other, wider) in [
            // A country may leave its region.
            ("country: DE", "region_EU: 1", true),
            ("cluster: acme", "country: DE", true),
            ("country: DE", "cluster: acme", false),
            ("country: DE", &format!("country: DE or ({many})"), false),
            (&format!("({many}) and not country: FR"), &many, false),
            (&many, &format!("({many}) and not country: FR"), true),
        ] {
            assert_eq!(is_wider(one, other), wider, "{one} after {other}");
        }
    }

    #[test]
    fn the_search_agrees_with_trying_every_machine() {
        let conditions = ["a: x", "not a: x", "a: y", "not a: y", "b: x", "not b: x"];
        let joined = |one: &str| conditions.map(|other| [format!("{one} and {other}"), format!("{one} or {other}")]);
        let mut texts: Vec<String> = conditions.into_iter().flat_map(joined).flatten().collect();
        texts.extend(["b: x", "(a: x or b: x) and not a: y", "a: y or (not a: x and b: x)"].map(str::to_owned));
        let policies: Vec<Policy> = texts.iter().map(|text| Policy::parse(text).unwrap()).collect();
        let machines = ["x", "y", "z"].map(|a| ["x", "z"].map(|b| Attributes::new([("a", a), ("b", b)]).unwrap()));
        for one in &policies {
            for other in &policies {
                let expected =
                    machines.iter().flatten().any(|set| one.is_satisfied_by(set) && !other.is_satisfied_by(set));
                assert_eq!(Comparison::default().is_wider(one, other), expected, "{one} after {other}");
            }
        }
    }

    #[test]
    fn without_steps_only_an_equal_policy_is_not_wider() {
        let [one, other] = ["a: x and b: x", "a: x"].map(|text| Policy::parse(text).unwrap());
        let mut spent = Comparison { steps_left: 0 };
        assert!(spent.is_wider(&one, &other) && !spent.is_wider(&one, &one));
    }
}
