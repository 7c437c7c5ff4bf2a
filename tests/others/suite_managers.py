"""CPython's tests of managers and pools, with `dsm_native.Manager` and `dsm_native.Pool`."""

import multiprocessing
import unittest
import unittest.mock

import ours

import dsm_native as dsm

theirs = ours.theirs("_test_multiprocessing")


class Managed(theirs.ManagerMixin):
    @classmethod
    def setUpClass(cls):
        cls.manager = dsm.Manager(ours.cluster)

    @classmethod
    def tearDownClass(cls):
        cls.manager.shutdown()


class PoolTests(theirs._TestPool):
    def test_release_task_refs(self):
        with ours.sleeping_until(theirs, lambda: theirs.CountedObject.n_instances == 0):
            super().test_release_task_refs()


class ContainersTest(theirs._TestContainers, Managed, unittest.TestCase):
    pass


class ManagedPoolTest(PoolTests, Managed, unittest.TestCase):
    pass


class PoolTest(PoolTests, theirs.ProcessesMixin, unittest.TestCase):
    Pool = dsm.Pool


class TypesTest(theirs.TestSyncManagerTypes):
    manager_class = dsm.Manager


class PoolErrorsTest(theirs._TestPoolWorkerErrors, theirs.ProcessesMixin, unittest.TestCase):
    """Their pool is looked up in `multiprocessing` itself."""

    def setUp(self):
        self.enterContext(unittest.mock.patch.object(multiprocessing, "Pool", dsm.Pool))


class PoolLifetimeTest(theirs._TestPoolWorkerLifetime, PoolErrorsTest):
    pass
